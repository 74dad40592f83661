"""Reads the fields of a secret from a YAML text, and writes them as YAML for editing.

Values are strings as they were typed, so `007` and `no` become neither a number nor a boolean. The parser
raises InvalidArgument with the number of a line, and never repeats the line, which may be a secret.
"""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from ruamel.yaml import events as yaml

from aspenfs import errors
from aspenfs.crypto.sops import yaml_events
from aspenfs.formats import exact_json, strict_json
from aspenfs.formats.text import not_text

_PLAIN: Final = re.compile(r"[\w/][\w./+=@%:,-]*(?<!:)")  # needs no quotes in YAML
_COMMENT: Final = re.compile(r"[ \t]+#")
_BREAK: Final = re.compile("[\n\x85\u2028\u2029]")
_ESCAPE: Final = re.compile(r"\\(.)")
_JSON_ESCAPES: Final = frozenset('"\\/bfnrtu')  # which `to_yaml` writes; YAML also has \a, \e, \P and more
_AS_BLOCK: Final = "write | after the name's colon, and indent the lines below it"
_JSON_SCALAR: Final = re.compile(r"true|false|null|-?\d+(\.\d+)?(e[-+]?\d+)?", re.IGNORECASE)
_ENCODER: Final = json.JSONEncoder(ensure_ascii=False)


def parse_yaml(text: str, former: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Returns the entries of a YAML mapping. A field that is no string in `former` is read as JSON.

    With `former`, the text is an editor's, and `_as_typed` decides about each value.
    """
    text = _normalized(text)
    events = yaml_events.events(text)
    fields = None
    for event in events:
        if isinstance(event, yaml.NodeEvent):
            if fields is not None:
                raise _error(
                    _line(event), "a second YAML document begins here, but a secret must be a single document"
                )
            if not isinstance(event, yaml.MappingStartEvent):
                raise _error(_line(event), "expected NAME: VALUE, with a space after the colon")
            fields = _mapping(events, text, former)[0]
    return fields or {}


def to_yaml(fields: Mapping[str, Any]) -> str:
    """Returns a text for which `parse_yaml(text, fields)` gives `fields`."""
    return "".join(f"{_inline(name)}: {_block(value) or _inline(value)}\n" for name, value in fields.items())


def _normalized(text: str) -> str:
    text = re.sub(r"\r\n?", "\n", text).removesuffix("\n") + "\n"
    if "\0" in text:
        raise not_text(1 + text.count("\n", 0, text.index("\0")))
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
    """Returns the entries of a mapping whose start was just read, and its last event."""
    fields: dict[str, Any] = {}
    while not isinstance(key := next(events), yaml.MappingEndEvent):
        name = _node(key, events, text)[0]
        line = _line(key)
        if not isinstance(name, str):
            raise _error(line, "a name must be text; quote a value that begins with { or [")
        if not text[key.start_mark.index : key.end_mark.index].isprintable():
            raise _error(line, "the name has an invisible character; type it again")
        _require_new(name, fields, line)
        value, last = _node(first := next(events), events, text)
        if first.start_mark.index == last.end_mark.index:
            raise _error(
                line, 'the value is missing; write "" for none, and quote one that begins with # or {'
            )
        if former is not None:
            value = _as_typed(value, first, last, text, was_text=isinstance(former.get(name, ""), str))
        fields[name] = value
    return fields, key


def _as_typed(value: Any, first: yaml.Event, last: yaml.Event, text: str, *, was_text: bool) -> Any:
    """Returns what to store for an edited value, which YAML has read as `value` from these events.

    People type passwords, addresses and keys, and not YAML. So wherever YAML would drop or rearrange a part
    of the text, the text itself is stored, or the user is asked to spell it otherwise.
    """
    line = _line(first)
    source = text[first.start_mark.index : last.end_mark.index]
    if isinstance(first, yaml.ScalarEvent):
        _check_spelling(first, source, line)
    elif not was_text:
        return _json(source, line)
    elif getattr(first, "flow_style", False):
        value = source  # such as [::1], or JSON for a variable
    else:
        _check_nested(text[first.start_mark.index - first.start_mark.column : last.end_mark.index], line)
    if source == value and _COMMENT.match(text, last.end_mark.index):
        raise _error(line, "# would begin a comment; quote the value, or remove the comment")
    if not was_text:
        with suppress(ValueError):
            return strict_json.loads(source)
    return value


def _check_spelling(scalar: yaml.ScalarEvent, source: str, line: int) -> None:
    if scalar.style != "|" and _BREAK.search(source):
        raise _error(line, f"YAML would join the lines of this value; {_AS_BLOCK}")
    if scalar.style == '"' and not _JSON_ESCAPES.issuperset(_ESCAPE.findall(source)):
        raise _error(line, "YAML would replace a backslash in double quotes; use single quotes")


def _check_nested(lines: str, first_line: int) -> None:
    """Accepts a new list or mapping without brackets only if all that it holds is plainly text."""
    for event in yaml_events.events(lines):
        if not isinstance(event, yaml.ScalarEvent):
            continue
        line = first_line + _line(event) - 1
        source = lines[event.start_mark.index : event.end_mark.index]
        _check_spelling(event, source, line)
        is_cut = source == event.value and _COMMENT.match(lines, event.end_mark.index)
        if is_cut or _JSON_SCALAR.fullmatch(source):
            raise _error(line, "quote this value if it is text, or else write the whole field as JSON")


def _json(source: str, line: int) -> Any:
    try:
        return strict_json.loads(source)
    except ValueError:  # as YAML, the numbers inside it would silently become strings
        raise _error(line, "this value must stay JSON; check its quotes and commas") from None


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
