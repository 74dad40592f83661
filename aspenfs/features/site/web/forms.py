"""What a form's page has shown, so that the form acts only on that state.

A template declares it with the macro `showing`, which adds a hidden input `shown.NAME` for each value. If the
form also has a field NAME, the value is the text with which that was filled. Otherwise it describes the
form's subject, such as a secret's version.

A handler passes the present values to `edits` or `require_unchanged`. A form that declares nothing, such as a
comment or a revocation, never conflicts. `sent_forms.py` deals with a form that is sent twice.
"""

import hashlib
import re
from typing import Final

from aspenfs import errors

_SHOWN: Final = "shown."
_QUOTED_CHARS_MAX: Final = 500  # of another person's text in a refusal; a page shows longer ones itself


class ShownState:
    """The values that a sent form has declared.

    It takes each field that was left alone out of `form`, so no handler can write it, and a refused form
    shows its present value. A declaration stays in `form`, and so in the refused form, until the user has
    been told of the change.

    A form that `is_from_former_release` has declared nothing, so it counts as stale wherever that matters.
    """

    def __init__(self, form: dict[str, str], *, is_from_former_release: bool = False) -> None:
        self._form = form
        self._is_from_former_release = is_from_former_release
        self._values = {
            name.removeprefix(_SHOWN): _as_sent(text)
            for name, text in form.items()
            if name.startswith(_SHOWN)
        }
        for name, text in self._values.items():
            if name in form and _as_sent(form[name]) == text:
                del form[name], form[_SHOWN + name]

    def get(self, name: str) -> str:
        """Returns a value as the page has shown it, or "" if the form has not declared it."""
        return self._values.get(name, "")

    def require_declared(self) -> None:
        """Raises Stale if nobody can tell what the form's page has shown."""
        if self._is_from_former_release:
            raise errors.Stale(
                "your page was from before an upgrade and may be outdated, so nothing was done: "
                "compare it with this page in a new tab before you send the form again"
            )

    def require_unchanged(self, subject: str, **present: object) -> None:
        """Raises Stale if a present value differs from the shown one. `subject` is, say, "this key"."""
        self.require_declared()
        changed = [name for name, value in present.items() if self._has_changed(name, str(value))]
        if changed:
            self._forget(changed)
            raise errors.Stale(
                f"{subject} was changed meanwhile, so nothing was done: "
                "review it, and send the form again if you still want to"
            )

    def edits(self, **present: str) -> dict[str, str]:
        """Returns those of these fields that the user has edited, with the typed texts.

        Raises Stale if somebody else has meanwhile given one of them another text.
        """
        self.require_declared()
        typed = {name: self._form[name] for name in present if name in self._form}
        clashes = [
            name
            for name, text in typed.items()
            if self._has_changed(name, present[name]) and text != _as_sent(present[name])
        ]
        if clashes:
            self._forget(clashes)
            changes = " and ".join(_described(name, present[name]) for name in clashes)
            raise errors.Stale(
                f"somebody else has changed {changes} meanwhile, so nothing was saved: "
                "save again to overwrite that change"
            )
        return typed

    def _has_changed(self, name: str, present: str) -> bool:
        return name in self._values and self._values[name] != _as_sent(present)

    def _forget(self, names: list[str]) -> None:
        """Lets the refused form declare the present values, so that it succeeds if it is sent again."""
        for name in names:
            self._form.pop(_SHOWN + name, None)


def digest_of(*values: object) -> str:
    """Returns what a form declares for a subject that is large, or that its page must not reveal."""
    return hashlib.sha256(repr(values).encode()).hexdigest()[:32]


def _as_sent(text: str) -> str:
    """Returns a text as it comes back from a browser, which changes line ends and NUL."""
    return re.sub(r"\r\n?", "\n", text).replace("\0", "\ufffd").encode(errors="replace").decode()


def _described(name: str, present: str) -> str:
    field = f"the field “{name.replace('_', ' ')}”"
    return field if len(present) > _QUOTED_CHARS_MAX else f"{field} to “{present}”"
