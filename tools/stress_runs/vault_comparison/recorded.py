"""What a real Vault answered, for the tests that need none. `tools/stress vault --record` writes it."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from tools.stress_runs.vault_comparison.answers import Shape
from tools.stress_runs.vault_comparison.openapi import Described

FILE: Final = Path(__file__).with_name("recorded.json")


class Recorded(NamedTuple):
    answers: Mapping[str, Shape]
    fields: Described


def load() -> Recorded:
    found = json.loads(FILE.read_text())
    shapes = found["shapes"]
    return Recorded({request: shapes[first] for request, first in found["answers"].items()}, found["fields"])


def save(recorded: Recorded) -> None:
    """Each shape is stored once, under the first request that has it; one entry a line keeps diffs short."""
    shapes: dict[str, Shape] = {}
    answers = {}
    for request, shape in recorded.answers.items():
        answers[request] = next((first for first, same in shapes.items() if same == shape), request)
        shapes.setdefault(answers[request], shape)
    parts = {"answers": answers, "shapes": shapes, "fields": recorded.fields}
    FILE.write_text("{\n" + ",\n".join(f'"{name}": {_lines(part)}' for name, part in parts.items()) + "\n}\n")


def _lines(part: Mapping[str, Any]) -> str:
    lines = (f" {json.dumps(name)}: {json.dumps(value, sort_keys=True)}" for name, value in part.items())
    return "{\n" + ",\n".join(lines) + "\n}"
