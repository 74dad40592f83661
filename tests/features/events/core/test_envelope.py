"""Envelopes of every schema version stay readable."""

import json
from pathlib import Path
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.events.core.envelope import SCHEMA_VERSION, TYPES, from_envelope

GOLDEN = Path(__file__).parents[3] / "golden" / "events"


def recorded(version: int) -> list[Any]:
    return [json.loads(line) for line in (GOLDEN / f"{version}.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("version", range(1, SCHEMA_VERSION + 1))
def test_recorded_events_are_read(version: int) -> None:
    for envelope in recorded(version):
        event = from_envelope(envelope)
        assert event.type in TYPES
        assert version < SCHEMA_VERSION or event.envelope() == envelope


def test_an_event_passes_the_steps_from_its_version_on_and_a_newer_one_is_refused() -> None:
    steps = [lambda old, mark=mark: {**old, "subject": old["subject"] + mark} for mark in "23"]
    envelopes = [{**recorded(1)[0], "subject": "v", "schemaversion": version} for version in (1, 2, 3, 4)]
    assert [from_envelope(one, steps).subject for one in envelopes[:3]] == ["v23", "v3", "v"]
    with pytest.raises(errors.NotSupported, match=r"'kv\.write' has schema version 4.* up to 3"):
        from_envelope(envelopes[3], steps)


@pytest.mark.parametrize(
    "wrong", [{"schemaversion": 0}, {"time": "2026-01-01"}, {"revision": "x"}, {"data": []}, {"type": None}]
)
def test_what_is_no_event_is_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(errors.InvalidArgument, match="invalid event"):
        from_envelope({**recorded(1)[0], **wrong})
