"""Picks the default branch of a repository if no user has chosen one: it is the first branch that is pushed.

A push may deliver its branches one by one, in any order. So for a short time after the first one, `main` or
`master` still replaces it. The transaction that changes HEAD is in `update.py`.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.branch_protection import rules_of, symbolic_ref_chain
from aspenfs.features.forge.core.names import HEADS, printable_ref
from aspenfs.features.forge.core.policy import RepositorySettings
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.repository import Repository

DEFAULT_BRANCH: Final = "main"
PROVISIONAL_NS: Final = 3600 * 1_000_000_000  # a first push of thousands of branches by path ends in time
_USUAL: Final = (HEADS + DEFAULT_BRANCH.encode(), HEADS + b"master")  # the preferred one first


def adopt(
    repository: Repository, changes: Sequence[RefChange], who: Principal, now_ns: int
) -> tuple[RefChange, RepositorySettings] | None:
    """Returns the change of HEAD and the new settings if `changes` move the default branch, else None.

    An unchosen default can move in two cases. While it is `main` or `master` and no branch exists, any new
    branch can take it. Soon after a branch with another name has done so, only those two can. Of several
    candidates, the one that HEAD names comes first.
    """
    settings = repository.settings
    head = repository.refs.get(b"HEAD") or b""
    current = head.removeprefix(SYMBOLIC)
    is_first = current in _USUAL and not any(repository.refs.below(HEADS))
    is_provisional = current not in _USUAL and settings.branch_adopted_ns > max(0, now_ns - PROVISIONAL_NS)
    if settings.is_branch_chosen or not (is_first or is_provisional):
        return None
    created = [change.name for change in changes if _creates_branch(change)]
    if settings.rules and not settings.may_administer(who):
        # Clones check out the default branch, so a mere writer could lead them past the rules. Therefore
        # only the usual name, or a branch that a rule matches, can become the default.
        usual = current if is_first else _USUAL[0]
        created = [name for name in created if name == usual or rules_of(repository, settings, name)]
    candidates = [name for name in (current, *_USUAL) if name in created]
    if is_first:
        candidates += created
    if not candidates or candidates[0] == current:
        return None
    return RefChange(b"HEAD", head, SYMBOLIC + candidates[0]), replace(settings, branch_adopted_ns=now_ns)


def _creates_branch(change: RefChange) -> bool:
    name, old, new = change
    return name.startswith(HEADS) and old is None and new is not None and not new.startswith(SYMBOLIC)


def check_new_head(repository: Repository, head: bytes) -> None:
    """Raises InvalidArgument if a new value of HEAD names a missing branch, although others exist."""
    if head == repository.refs.get(b"HEAD") or not any(repository.refs.below(HEADS)):
        return
    ref = head.removeprefix(SYMBOLIC)
    if repository.refs.get(symbolic_ref_chain(repository, ref)[-1]) is None:
        raise errors.InvalidArgument(
            f"there is no branch {printable_ref(ref.removeprefix(HEADS))} in {repository.settings.name}: "
            "check the name, or push the branch first"
        )


def choose(repository: Repository, head: bytes, *, is_by_git: bool) -> RepositorySettings | None:
    """Returns settings that record a user's own choice of HEAD, or None if nothing needs recording.

    That is so if `adopt` could not override the choice anyway. The `main` or `master` that git writes into an
    empty repository is git's default, and no choice.
    """
    settings = repository.settings
    is_empty = not any(repository.refs.below(HEADS))
    if is_by_git and is_empty and head.removeprefix(SYMBOLIC) in _USUAL:
        return None
    may_be_overridden = settings.branch_adopted_ns or is_empty
    if settings.is_branch_chosen or not may_be_overridden:
        return None
    return replace(settings, is_branch_chosen=True)
