"""Reads the fields of a secret from .env and YAML texts, and writes them as YAML for editing.

Values are strings as they were typed, so `007` and `no` become neither a number nor a boolean. The parsers
raise InvalidArgument with the number of a line, and never repeat the line, which may be a secret.
`core/kv/environment.py` writes the files of secrets/.env/.
"""

import io
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from dotenv.parser import parse_stream
from ruamel.yaml import events as yaml

from aspenfs import errors
from aspenfs.crypto.sops import yaml_events
from aspenfs.host import exact_json, strict_json

_PLAIN: Final = re.compile(r"[\w/][\w./+=@%:,-]*(?<!:)")  # needs no quotes in YAML
# python-dotenv halves two backslashes in single quotes. A shell and Node keep both.
_AMBIGUOUS: Final = re.compile(r"[^=]*=\s*'[^']*\\\\")
_COMMENT: Final = re.compile(r"[ \t]+#")
_ENCODER: Final = json.JSONEncoder(ensure_ascii=False)


def parse_env(text: str) -> dict[str, Any]:
    """Returns the fields that python-dotenv finds without interpolation, but refuses what it would skip."""
    fields: dict[str, Any] = {}
    for name, value, (source, first_line), is_malformed in parse_stream(io.StringIO(_normalized(text))):
        line = first_line + source.removesuffix(source.lstrip()).count("\n")  # it starts with the empty lines
        if is_malformed or (name is not None and value is None):
            raise _error(line, "it is not NAME=VALUE, or its quotes do not match")
        if name is not None:
            if not name.isprintable():
                raise _error(line, "the name has an invisible character; type it again")
            if _AMBIGUOUS.match(source):
                raise _error(
                    line, r"programs read '\\' differently; use double quotes, and double each backslash"
                )
            _require_new(name, fields, line)
            fields[name] = value
    return fields


def parse_yaml(text: str, former: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Returns the entries of a YAML mapping. A field that is no string in `former` is read as JSON.

    With `former`, the text is an editor's, where an unquoted # is rather part of a password than a comment.
    """
    text = _normalized(text)
    events = yaml_events.events(text)
    fields = None
    for event in events:
        if isinstance(event, yaml.NodeEvent):
            if fields is not None:
                raise _error(_line(event), "a second document begins; a secret takes one")
            if not isinstance(event, yaml.MappingStartEvent):
                raise _error(_line(event), "it is not NAME: VALUE, with a space after the colon")
            fields = _mapping(events, text, former)[0]
    return fields or {}


def to_yaml(fields: Mapping[str, Any]) -> str:
    """Returns a text for which `parse_yaml(text, fields)` gives `fields`."""
    return "".join(f"{_inline(name)}: {_block(value) or _inline(value)}\n" for name, value in fields.items())


def _normalized(text: str) -> str:
    text = re.sub(r"\r\n?", "\n", text).removesuffix("\n") + "\n"
    if "\0" in text:
        raise yaml_events.line_error(text, text.index("\0"), "it has a NUL byte; save the file as UTF-8")
    return text


def _error(line: int, cause: str) -> errors.InvalidArgument:
    return errors.InvalidArgument(f"line {line}: {cause}")


def _line(event: yaml.Event) -> int:
    return int(event.start_mark.line) + 1


def _require_new(name: str, fields: Mapping[str, Any], line: int) -> None:
    if name in fields:
        raise _error(line, "an earlier line has the same name; remove one of them")


def _node(first: yaml.Event, events: Iterator[yaml.Event], text: str) -> tuple[Any, yaml.Event]:
    """Returns the value that begins with the event `first`, and its last event."""
    # YAML would drop the beginning of a password such as !x or &x.
    if getattr(first, "anchor", None) or getattr(first, "tag", None):
        raise _error(
            _line(first), "tags and aliases are not supported; quote a value that begins with !, & or *"
        )
    if isinstance(first, yaml.ScalarEvent):
        # As in JSON, an escaped pair of surrogates is one character, and a single one stays.
        return first.value.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass"), first
    if isinstance(first, yaml.MappingStartEvent):
        return _mapping(events, text, None)
    items = []
    while not isinstance(event := next(events), yaml.SequenceEndEvent):
        items.append(_node(event, events, text)[0])
    return items, event


def _mapping(
    events: Iterator[yaml.Event], text: str, former: Mapping[str, Any] | None
) -> tuple[dict[str, Any], yaml.Event]:
    fields: dict[str, Any] = {}
    while not isinstance(key := next(events), yaml.MappingEndEvent):
        name, line = _node(key, events, text)[0], _line(key)
        if not isinstance(name, str):
            raise _error(line, "a name must be text; quote a value that begins with { or [")
        if not text[key.start_mark.index : key.end_mark.index].isprintable():
            raise _error(line, "the name has an invisible character; type it again")
        _require_new(name, fields, line)
        value, last = _node(first := next(events), events, text)
        if not (source := text[first.start_mark.index : last.end_mark.index]):
            raise _error(
                line, 'the value is missing; write "" for none, and quote one that begins with # or {'
            )
        if former is not None and source == value and _COMMENT.match(text, last.end_mark.index):
            raise _error(line, "# would begin a comment; quote the value, or remove the comment")
        if former and not isinstance(former.get(name, ""), str):
            try:
                value = strict_json.loads(source)
            except ValueError:
                if not isinstance(value, str):  # the numbers inside it would silently become strings
                    raise _error(line, "this value must stay JSON; check its quotes and commas") from None
        fields[name] = value
    return fields, key


def _inline(value: Any) -> str:
    if isinstance(value, str) and _PLAIN.fullmatch(value):
        return value
    text = exact_json.dumps(value, _ENCODER)
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in text)


def _block(value: Any) -> str | None:
    """Returns a text of several lines, such as a certificate, as a literal block if that shows all of it."""
    if not isinstance(value, str) or "\n" not in value or value[0].isspace():
        return None
    lines = value.removesuffix("\n").split("\n")
    if not lines[-1] or not all(line.isprintable() and not line.endswith(" ") for line in lines):
        return None
    return "\n".join(["|" if value.endswith("\n") else "|-", *(line and f"  {line}" for line in lines)])
