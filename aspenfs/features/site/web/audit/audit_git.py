"""Puts the audit records of the use of repositories into words, for the page /audit."""

from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.audit.names import OK
from aspenfs.features.access.core.audit.sentences import Record
from aspenfs.features.access.core.audit.summary import value_text

_REFS_NAMED: Final = 3  # of one push; the raw record has the others
_ID_CHARS: Final = 8
# By the name of an act: the words if it has succeeded, and those after "tried to". The repository follows.
_ACTS: Final = {
    "git.read": ("cloned, fetched or browsed", "clone, fetch or browse"),  # their records are alike
    "git.read_snapshot": ("read a snapshot of", "read a snapshot of"),
    "git.push": ("pushed to", "push to"),
    "git.merge": ("merged a patch in", "merge a patch in"),
    "lfs.write": ("uploaded a large file to", "upload a large file to"),
    "pijul.push": ("pushed to", "push to"),
}


def is_challenge(record: Record) -> bool:
    """Whether a client without credentials was asked for them. Git sends a password only after that."""
    is_refused = record.get("act") in _ACTS and record["result"] == errors.AccessDenied.__name__
    has_credential = any(record.get(field) for field in ("token", "holder", "entity"))
    return is_refused and record["uid"] is None and not has_credential


def words_for(record: Record) -> str:
    """Returns the words before the repository, such as "pushed main to", or "" for another kind of record."""
    act = record.get("act", "")
    if act not in _ACTS:
        return ""
    done, attempt = _ACTS[act]
    if is_challenge(record):
        return f"was asked to sign in to {attempt}"
    if record["result"] != OK:
        return f"tried to {attempt}"
    # Details that are too long for a record are cut, so they need not have their usual form.
    match act, record.get("details", {}).get("refs"):
        case "git.merge", [[str(ref), _, str(new)], *_]:
            return f"merged a patch as {_short(new)} into {_name(ref)} of"
        case "git.push", [_, *_] as changes:
            phrases = [_of_change(change) for change in changes[:_REFS_NAMED]]
            if len(changes) > _REFS_NAMED:
                phrases.append("changed further refs")
            return f"{', '.join(phrases)} in"
    return done


def _of_change(change: object) -> str:
    match change:
        case [str(ref), _, str(new)] if ref.startswith("refs/for/"):
            return f"pushed {_short(new)} for review to {value_text(ref.removeprefix('refs/for/'))}"
        case [str(ref), str(old), str(new)]:
            return f"pushed {_short(old)}..{_short(new)} to {_name(ref)}"
        case [str(ref), None, str(new)]:
            return f"pushed {_short(new)} to the new {_kind_and_name(ref)}"
        case [str(ref), _, None]:
            return f"deleted the {_kind_and_name(ref)}"
    return "changed further refs"


def _kind_and_name(ref: str) -> str:
    if ref.startswith("refs/tags/"):
        return f"tag {value_text(ref.removeprefix('refs/tags/'))}"
    return f"{'branch' if ref.startswith('refs/heads/') else 'ref'} {_name(ref)}"


def _name(ref: str) -> str:
    """Returns a branch's name, or the whole of another ref. An odd one is quoted, to tell it from words."""
    return value_text(ref.removeprefix("refs/heads/"))


def _short(value: str) -> str:
    is_symbolic = value.startswith("ref:")
    return value_text(value if is_symbolic else value[:_ID_CHARS])
