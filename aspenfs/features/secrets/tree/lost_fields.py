"""Keeps a slip in a secret's JSON from removing its fields in silence.

A file that is no JSON object is stored as the single field `value`, so one stray comma takes the password
from every service that reads a field. A rename can be refused, and leaves the edit in its source. So can the
write after which no further text could mend the slip. A close cannot: shells ignore its errors, and the edit
would be lost. All three are logged, since an errno has no text.
"""

import logging
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.secrets.core.kv import json_text
from aspenfs.features.secrets.core.kv.rows import FIELDS, SecretValue, value_row
from aspenfs.features.secrets.core.kv.versions import VersionStore
from aspenfs.stored.undo_commands import command_line, shell_word

log = logging.getLogger(__name__)

_REFUSAL: Final = "the new text is not a valid JSON object, and would remove the fields"


class _Former(NamedTuple):
    """The version that a save replaces. A value without fields has no names."""

    number: int = 0
    field_names: Collection[str] = ()


class LostFields:
    """The checks of one KV mount."""

    def __init__(self, mount: str, versions: VersionStore) -> None:
        self._mount = mount
        self._versions = versions

    async def version_replaced_by(self, secret: str, value: SecretValue) -> int:
        """Returns the number of the version whose fields `value` would replace with a look-alike, or 0."""
        if value.kind == FIELDS or not _may_be_slip(value.content):
            return 0
        number, field_names = await self._former(secret)
        return number if field_names and json_text.resembles_object(value.content, field_names) else 0

    async def check_rename(
        self, target: str, content: bytes, uid: int | None, may_read: Callable[[], bool]
    ) -> None:
        """Raises NotPermitted if `content` is a slip that would remove the fields of `target`.

        The errno is not EINVAL, for which mv(1) says that a directory cannot be moved into itself.
        """
        if not _may_be_slip(content) or not await self._versions.is_in_use(target):
            return
        is_suspect = await self._threatens_fields(target, content, may_read)
        if is_suspect and not json_text.is_json_or_lines(content):
            self._log_refusal("a rename over", target, uid)
            raise errors.NotPermitted(f"{_REFUSAL}: correct the text, or remove the secret first")

    async def check_start(
        self, secret: str, content: bytes, uid: int | None, may_read: Callable[[], bool]
    ) -> None:
        """Raises InvalidArgument if the text of an open file is such a slip, whatever may follow it.

        A removed secret counts too, since install(1), and mv(1) from another disk, remove what they replace.
        """
        is_suspect = _may_be_slip(content) and await self._threatens_fields(secret, content, may_read)
        if is_suspect and not json_text.can_be_completed(content):
            self._log_refusal("a write to", secret, uid)
            raise errors.InvalidArgument(f"{_REFUSAL}: correct the text")

    async def _threatens_fields(self, secret: str, content: bytes, may_read: Callable[[], bool]) -> bool:
        """Whether the secret's last content has fields, and `content` resembles an object."""
        field_names = (await self._former(secret)).field_names
        # A refusal must not confirm a guessed name to a writer who may not read.
        return bool(field_names) and json_text.resembles_object(content, field_names if may_read() else ())

    async def _former(self, secret: str) -> _Former:
        """Returns the newest version with content. It may be deleted, since Vim and mv(1) take the name away
        before they write it anew.
        """
        metadata = await self._versions.metadata(secret)
        for number in sorted(metadata.versions if metadata is not None else (), reverse=True):
            row = await self._versions.storage.get(value_row(secret, number))
            if row is None:  # destroyed, or moved to another name
                break
            value = SecretValue(kind=row.value[0], content=row.value[1:])
            if value.content:  # an empty one is the truncation with which this save began
                return _Former(number, value.fields().keys() if value.kind == FIELDS else ())
        return _Former()

    def _log_refusal(self, change: str, secret: str, uid: int | None) -> None:
        put = command_line("aspen secrets put", self._path(secret))
        advice = f"correct the text; to replace the fields on purpose, run: {put} value=@FILE"
        log.warning("refused %s %s uid=%s: %s; %s", change, self._shown(secret), uid, _REFUSAL, advice)

    async def warn(self, secret: str, number: int, uid: int | None) -> None:
        """Logs that broken JSON has replaced the fields of version `number`."""
        metadata = await self._versions.metadata(secret)
        if metadata is not None and number in metadata.versions:
            rollback = command_line(f"aspen secrets rollback --version {number}", self._path(secret))
            advice = f"correct the text, or run: {rollback}"
        else:
            advice = "correct the text, since the former version is not kept"
        cause = "its new text is not a valid JSON object"
        log.warning("%s has lost its fields uid=%s: %s; %s", self._shown(secret), uid, cause, advice)

    def _path(self, secret: str) -> bytes:
        return f"{self._mount}/{secret}".encode()

    def _shown(self, secret: str) -> str:
        return shell_word(self._path(secret))


def _may_be_slip(content: bytes) -> bool:
    """Rules out most contents, so that their secret need not be decrypted."""
    return json_text.has_brace(content) and not json_text.is_object(content)
