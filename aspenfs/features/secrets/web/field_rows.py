"""The rows of the form that edits a secret, and the changes that a person has made in them.

Row N has the inputs `text.N` and `kind.N`. That of a stored field also has `field.N`, its name as JSON, and
`filled.N` if the form has shown its value, or else `was.N`, its stored kind. That of a new field has
`name.N`.
"""

import hashlib
import json
import secrets
import string
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core.request import JSON
from aspenfs.features.secrets.core.kv.field_changes import FieldChanges
from aspenfs.features.secrets.web.places import EDITED_BYTES_MAX
from aspenfs.features.secrets.web.revealing import as_text
from aspenfs.formats import strict_json

_PASSWORD_CHARS: Final = 32  # letters and digits, which need quotes nowhere: 190 bits


@dataclass(frozen=True, slots=True, repr=False)
class FieldRow:
    """`kind` is text, json, generate or remove. `filled` is the digest of what the form has shown, if any.

    `stored_kind` is that of a stored value which the form has not shown.
    """

    name: str = ""
    is_new: bool = False
    text: str = ""
    kind: str = "text"
    filled: str = ""
    stored_kind: str = ""

    @property
    def is_converted(self) -> bool:
        """Whether only the kind of a hidden value was changed, from text to JSON or back."""
        return not self.text and {self.stored_kind, self.kind} == {"text", "json"}

    @property
    def is_touched(self) -> bool:
        if self.kind in ("generate", "remove") or self.is_converted:
            return True
        if self.filled:
            return _digest(self.text, self.kind) != self.filled
        return bool(self.text or (self.is_new and self.name))

    @property
    def has_stray_space(self) -> bool:
        """Whether one typed line has white space at an end, as after Enter. A PEM's last line has it too."""
        bare = self.text.strip()
        return self.is_touched and self.kind == "text" and bare != self.text and "\n" not in bare


def _digest(text: str, kind: str) -> str:
    return hashlib.sha256(f"{kind} {text}".encode()).hexdigest()


def stored_rows(fields: JSON, revealed: JSON) -> list[FieldRow]:
    """Returns a row for each field. Those in `revealed` have their values, as far as a form has room."""
    rows = []
    room = EDITED_BYTES_MAX
    for name, value in fields.items():
        stored_kind = "text" if isinstance(value, str) else "json"
        row = FieldRow(name, kind=stored_kind, stored_kind=stored_kind)
        if name in revealed:
            text, is_json = as_text(value)
            kind = "json" if is_json else "text"
            if len(text.encode()) <= room:
                room -= len(text.encode())
                row = FieldRow(name, text=text, kind=kind, filled=_digest(text, kind))
        rows.append(row)
    return rows


def sent_rows(form: Mapping[str, str]) -> list[FieldRow]:
    """Returns the rows of a form, without the unused ones for new fields."""
    rows = []
    for number in (key.removeprefix("text.") for key in form if key.startswith("text.")):
        field = form.get(f"field.{number}")
        stored_kind = form.get(f"was.{number}", "")
        row = FieldRow(
            name=field_name(field) if field else form.get(f"name.{number}", "").strip(),
            is_new=not field,
            text=form[f"text.{number}"],
            kind=form.get(f"kind.{number}", stored_kind or "text"),
            stored_kind=stored_kind,
            filled=form.get(f"filled.{number}", ""),
        )
        if row.is_touched or not row.is_new:
            rows.append(row)
    return rows


def field_name(field: str) -> str:
    """Decodes a name that a form has as JSON, in which a browser changes no character."""
    with suppress(ValueError):
        if field.startswith('"'):
            return str(json.loads(field))
    raise errors.InvalidArgument("the form does not specify a field")


def changes_in(rows: Iterable[FieldRow], stored: JSON) -> FieldChanges:
    """Returns the changes in the touched rows. Raises InvalidArgument, which quotes no value.

    `stored` has the fields of the version that the form began with.
    """
    written: dict[str, Any] = {}
    removed = set()
    for row in (row for row in rows if row.is_touched):
        if row.is_new and not (row.name and row.name.isprintable()):
            raise errors.InvalidArgument("a new field needs a name, without invisible characters")
        if row.name in written or row.name in removed:
            raise errors.InvalidArgument("two fields have the same name: rename the new one")
        if row.kind == "remove":
            removed.add(row.name)
        elif row.is_converted:
            written[row.name] = _value(replace(row, text=_stored_text(row.name, stored)))
        else:
            written[row.name] = _value(row)
    return FieldChanges(written, frozenset(removed))


def _stored_text(name: str, stored: JSON) -> str:
    if name not in stored:
        raise errors.InvalidArgument(f"the value of {name!r} that this form began with is gone: type one")
    value = stored[name]
    return value if isinstance(value, str) else as_text(value)[0]


def _value(row: FieldRow) -> Any:
    called = "a new field" if row.is_new else repr(row.name)
    if row.kind == "generate":
        if row.text and not row.filled:
            raise errors.InvalidArgument(
                f"{called} already has a value: clear it to generate a random password"
            )
        return "".join(secrets.choice(string.ascii_letters + string.digits) for _ in range(_PASSWORD_CHARS))
    if row.kind != "json":
        return row.text
    try:
        return strict_json.loads(row.text)
    except ValueError:  # whose message may quote the value
        raise errors.InvalidArgument(
            f"the value of {called} is not valid JSON: correct it, or save it as text"
        ) from None
