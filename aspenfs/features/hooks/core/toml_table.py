"""Reads a TOML table and checks each field as it is read. Every error is an InvalidArgument that names the
field.

An unknown field is an error: a mistyped filter or restriction must never be ignored.
"""

import tomllib
from typing import Any

from aspenfs import errors
from aspenfs.formats.durations import HOOK_FORM, parse_duration_s


class TomlTable:
    def __init__(self, values: object, place: str = "") -> None:
        if not isinstance(values, dict):
            raise errors.InvalidArgument(f"{place}: must be a table, written [{place}]")
        self.values: dict[str, Any] = values
        self._place = f"{place}." if place else ""

    @classmethod
    def parse(cls, text: str) -> TomlTable:
        try:
            return cls(tomllib.loads(text))
        except ValueError as error:
            raise errors.InvalidArgument(f"invalid TOML: {error}") from None
        except RecursionError:
            raise errors.InvalidArgument("lists or tables are nested too deeply") from None

    def refusal(self, name: str, cause: str) -> errors.InvalidArgument:
        return errors.InvalidArgument(f"{self._place}{repr(name)[1:-1]}: {cause}")

    def only(self, *names: str) -> TomlTable:
        if unknown := self.values.keys() - names:
            raise self.refusal(min(unknown), f"no such field; the fields are {', '.join(names)}")
        return self

    def table(self, name: str) -> TomlTable:
        return TomlTable(self.values.get(name, {}), self._place + name)

    def tables(self, name: str) -> list[TomlTable]:
        if not isinstance(entries := self.values.get(name, []), list):
            raise self.refusal(name, f"must be written [[{name}]]")
        return [TomlTable(entry, name) for entry in entries]

    def text(self, name: str, *, required: bool = False) -> str:
        value = self.values.get(name, "")
        if not _is_text(value):
            raise self.refusal(name, "must be a string without NUL")
        if required and not value:
            raise self.refusal(name, "is missing")
        return str(value)

    def texts(self, name: str) -> tuple[str, ...]:
        value = self.values.get(name, [])
        if not isinstance(value, list) or not all(map(_is_text, value)):
            raise self.refusal(name, 'must be a list of strings, such as ["a", "b"]')
        return tuple(value)

    def flag(self, name: str) -> bool:
        if not isinstance(value := self.values.get(name, False), bool):
            raise self.refusal(name, "must be true or false")
        return value

    def count(self, name: str, default: int, most: int) -> int:
        value = self.values.get(name, default)
        if type(value) is not int or not 1 <= value <= most:
            raise self.refusal(name, f"must be a number from 1 to {most}")
        return value

    def seconds(self, name: str, default: float, hours_max: int) -> float:
        if name not in self.values:
            return default
        seconds = parse_duration_s(str(self.values[name]), HOOK_FORM)
        if seconds is None or not 0.01 <= seconds <= hours_max * 3600:
            raise self.refusal(
                name, f'must be a duration from "10ms" to "{hours_max}h", such as "30s" or "5m"'
            )
        return seconds


def _is_text(value: object) -> bool:
    return isinstance(value, str) and "\0" not in value
