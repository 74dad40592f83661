"""Keeps a slip in a secret's JSON from removing its fields in silence.

A file that is no JSON object is stored as the single field `value`, so one stray comma takes the password
from every service that reads a field. A rename can be refused, and leaves the edit in its source. So can the
write after which no further text could mend the slip. A close cannot: shells ignore its errors, and the edit
would be lost. All three are logged, since an errno has no text.

Only a secret in use is protected: no editor's copy, and none that was removed. A refusal leaves it live.
"""

import logging
from collections.abc import Callable, Collection
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.secrets.core.kv import json_text
from aspenfs.features.secrets.core.kv.copies import is_copy_name
from aspenfs.features.secrets.core.kv.rows import FIELDS, SecretValue, value_row
from aspenfs.features.secrets.core.kv.versions import VersionStore
from aspenfs.stored.undo_commands import command_line, shell_word

log = logging.getLogger(__name__)

_REFUSAL: Final = "the new text is not a valid JSON object, and would remove the fields"


class LostFields:
    """The checks of one KV mount."""

    def __init__(self, mount: str, versions: VersionStore) -> None:
        self._mount = mount
        self._versions = versions

    async def version_replaced_by(self, secret: str, value: SecretValue) -> int:
        """Returns the number of the version whose fields `value` would replace with a look-alike, or 0.

        That version may be deleted, since install(1) removes what it replaces.
        """
        if value.kind == FIELDS or not json_text.has_brace(value.content) or is_copy_name(secret):
            return 0
        metadata = await self._versions.metadata(secret)
        for number in sorted(metadata.versions if metadata is not None else (), reverse=True):
            is_truncation = self._is_empty(secret, number)  # with which this save may have begun
            if not is_truncation:
                names = await self._field_names(secret, number)
                return number if names and json_text.resembles_object(value.content, names) else 0
        return 0

    async def check_rename(
        self, authorizer: Authorizer, target: str, content: bytes, may_read: Callable[[], bool]
    ) -> None:
        """Raises NotPermitted if `content` is a slip that would remove the fields of `target`.

        The errno is not EINVAL, for which mv(1) says that a directory cannot be moved into itself.
        """
        if not json_text.has_brace(content) or json_text.is_json_or_lines(content):
            return
        if await self._threatens_fields(target, content, may_read):
            self._log_refusal(authorizer, "a rename over", target)
            raise errors.NotPermitted(f"{_REFUSAL}: correct the text, or remove the secret first")

    async def check_start(
        self, authorizer: Authorizer, secret: str, content: bytes, may_read: Callable[[], bool]
    ) -> None:
        """Raises InvalidArgument if the text of an open file is such a slip, whatever may follow it."""
        if not json_text.has_brace(content) or json_text.can_be_completed(content):
            return
        if await self._threatens_fields(secret, content, may_read):
            await self.bring_back(authorizer, secret)
            self._log_refusal(authorizer, "a write to", secret)
            raise errors.InvalidArgument(f"{_REFUSAL}: correct the text")

    async def _threatens_fields(self, secret: str, content: bytes, may_read: Callable[[], bool]) -> bool:
        """Whether the secret is protected and has fields, and `content` resembles an object."""
        metadata = await self._versions.metadata(secret)
        if metadata is None or is_copy_name(secret) or not await self._versions.is_in_use(secret):
            return False
        names = await self._field_names(secret, metadata.current)
        # A refusal must not confirm a guessed name to a writer who may not read.
        return bool(names) and json_text.resembles_object(content, names if may_read() else ())

    def _is_empty(self, secret: str, number: int) -> bool:
        row = self._versions.storage.stat(value_row(secret, number))
        return row is not None and row.size == 1  # the byte for the value's kind

    async def _field_names(self, secret: str, number: int) -> Collection[str]:
        """Returns the names of a version's fields, even if it is deleted. A plain value has none."""
        row = await self._versions.storage.get(value_row(secret, number))
        if row is None or row.value[0] != FIELDS:
            return ()
        return SecretValue(FIELDS, row.value[1:]).fields().keys()

    async def bring_back(self, authorizer: Authorizer, secret: str) -> None:
        """Undeletes a secret whose save is refused, if the editor has renamed it to its backup."""
        if not await self._versions.live.has(secret) and await self._versions.is_in_use(secret):
            with authorizer.record(SecretsOperation.UPDATE, f"{self._mount}/undelete/{secret}"):
                await self._versions.undo_set_aside(secret)

    def _log_refusal(self, authorizer: Authorizer, change: str, secret: str) -> None:
        put = command_line("aspen secrets put", self._path(secret))
        advice = f"correct the text; to replace the fields on purpose, run: {put} value=@FILE"
        uid = authorizer.identity.uid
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
