"""Clauses of `aspen kv txn` on prefixes, and the checks of its JSON form."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.cli.calling import REFUSED, USAGE, Aspen
from tests.runtime.controlled import Daemon, short_directory


@pytest.fixture
def aspen() -> Iterator[Aspen]:
    with short_directory() as directory, Daemon(directory / "ctl.sock"):
        yield Aspen(directory)


def test_a_prefix_is_compared_listed_and_deleted(aspen: Aspen) -> None:
    aspen("kv put log a")
    text = "if empty app/\nthen put app/one 1\nthen append log b\nelse ls app/\n"
    aspen("kv txn", stdin=text)
    assert "app/one" in aspen("kv txn", 3, text)
    aspen("kv txn", stdin="then delete-prefix app/\n")
    assert "no key begins with it" in aspen("kv delete --prefix app/", REFUSED)
    assert aspen("kv get log") == "ab"
    compare = {"target": "version", "key": "log", "operand": 2}
    aspen("kv txn", stdin=json.dumps({"compare": [compare], "then": [{"op": "delete", "key": "log"}]}))
    assert aspen("kv ls") == ""


@pytest.mark.parametrize(
    ("clause", "text"),
    [("get a", "must be an object"), ({"op": "get", "key": "61", "key_encoding": "hex"}, '"base64" or')],
)
def test_a_wrong_clause_is_named(aspen: Aspen, clause: Any, text: str) -> None:
    assert text in aspen("kv txn", USAGE, json.dumps({"then": [clause]}))
