"""Gives the directories of secrets/keys/ their modes in kv/, by the rules of `core/key_modes.py`.

A directory gets a marker in kv/ only when its creator first closes it, as by `mkdir -m 700`. That call cannot
be refused instead, since cp(1), tar(1) and rsync(1) make each directory so, and open it at the end.
"""

from contextlib import suppress
from typing import Protocol

from aspenfs import errors
from aspenfs.features.access.core.request import ExactPath, SecretsOperation
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.secrets.core import key_modes
from aspenfs.features.secrets.tree.key_names import as_text
from aspenfs.state_machine.key_files.folder_times import FolderTime
from aspenfs.state_machine.key_files.symlinks import MODE
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import Attributes, Record


class FolderModes(Protocol):
    """The directories of kv/, by their prefixes. A marker is the row with a directory's mode and owner."""

    def marker(self, prefix: bytes) -> Record | None: ...

    def times(self, prefix: bytes) -> FolderTime | None: ...

    def version(self, prefix: bytes) -> int: ...

    def is_guarded(self, prefix: bytes) -> bool: ...

    def is_public(self, prefix: bytes) -> bool: ...

    async def change(self, prefix: bytes, seen: Record | None, attributes: Attributes) -> None: ...

    async def remove_if_empty(self, prefix: bytes) -> None: ...


def shown_bits(folders: FolderModes, prefix: bytes) -> int:
    """Returns the bits for the group and others that a directory shows, so that its copy is no more open."""
    all_may_list = key_modes.directory_mode_of(folders.marker(prefix)) & 0o055 == 0o055
    return 0o055 if all_may_list and folders.is_public(prefix) else 0


async def set_mode(
    folders: FolderModes, authorizer: Authorizer, prefix: bytes, mode: int, *, has_made_it: bool
) -> None:
    """Sets the mode of a directory that this user has made. Any other directory keeps its own.

    Raises NotPermitted if that would leave it more open than `mode`.
    """
    retry = Retry()
    while retry.attempt():
        with suppress(errors.Conflict):
            return await _try_mode(folders, authorizer, prefix, mode, has_made_it=has_made_it)


async def _try_mode(
    folders: FolderModes, authorizer: Authorizer, prefix: bytes, mode: int, *, has_made_it: bool
) -> None:
    uid = authorizer.identity.uid
    path = ExactPath(f"keys/{as_text(prefix)}")
    marker = folders.marker(prefix)
    before = key_modes.directory_mode_of(marker)
    is_own = has_made_it if marker is None else key_modes.may_change(uid, marker)
    may_make_it = authorizer.may_create_below(path[:-1]) or authorizer.may(
        SecretsOperation.CREATE, ExactPath(path[:-1])
    )
    if not (is_own and may_make_it):
        if key_modes.closes(mode, before, is_directory=True) and not folders.is_guarded(prefix):
            raise errors.NotPermitted(
                "only its creator can close a directory here: use chmod in kv/, or `aspen secrets guard`"
            )
        return
    mode = mode & key_modes.DIRECTORY_MODE | 0o700  # the owner's bits stand for policies here
    if not authorizer.may_all(SecretsOperation.READ, path):
        mode &= before  # or this user could read in kv/ what somebody else has written since
    if mode == before:
        return
    creator = {} if marker else {key_modes.CREATOR: uid or 0}
    with authorizer.record(SecretsOperation.UPDATE, path):
        await folders.change(prefix, marker, {MODE: mode, **creator})


async def remove_marker(folders: FolderModes, prefix: bytes) -> None:
    """Removes an empty directory from kv/ too, if only `set_mode` has put it there."""
    marker = folders.marker(prefix)
    if marker is not None and key_modes.may_change(0, marker):
        await folders.remove_if_empty(prefix)
