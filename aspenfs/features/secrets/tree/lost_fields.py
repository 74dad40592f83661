"""Keeps a typo in a secret's JSON from removing its fields in silence.

A file that is no JSON object is stored as the single field `value`, so one stray comma takes the password
from every service that reads a field. A rename can be refused, and leaves the edit in its source. A close
cannot: shells ignore its errors, and the edit would be lost. Both are logged, since an errno has no text.
"""

import logging

from aspenfs import errors
from aspenfs.features.secrets.core.kv.rows import FIELDS, SecretValue, value_row
from aspenfs.features.secrets.core.kv.versions import VersionStore
from aspenfs.stored.undo_commands import command_line, shell_word

log = logging.getLogger(__name__)


class LostFields:
    """The checks of one KV mount."""

    def __init__(self, mount: str, versions: VersionStore) -> None:
        self._mount = mount
        self._versions = versions

    async def version_replaced_by(self, secret: str, value: SecretValue) -> int:
        """Returns the number of the version whose fields `value` would replace with broken JSON, or 0.

        That version may be deleted, since Vim and mv(1) take the name away before they write it anew.
        """
        if not value.is_broken_json():
            return 0
        metadata = await self._versions.metadata(secret)
        for number in sorted(metadata.versions if metadata is not None else (), reverse=True):
            row = await self._versions.storage.get(value_row(secret, number))
            if row is None:  # destroyed, or moved to another name
                return 0
            former = SecretValue(kind=row.value[0], content=row.value[1:])
            if former.content:  # an empty one is the truncation with which this save began
                return number if former.kind == FIELDS and former.fields() else 0
        return 0

    async def check_rename(self, target: str, value: SecretValue, uid: int | None) -> None:
        """Raises NotPermitted if `value` is broken JSON, and `target` has fields.

        The errno is not EINVAL, for which mv(1) says that a directory cannot be moved into itself.
        """
        # A list with one object on each line is no typo. It has had fields only while it had a single line.
        if await self.version_replaced_by(target, value) and not value.is_json_lines():
            cause = "the new text is not a valid JSON object, and would remove the fields"
            advice = "correct the text, or remove the secret first"
            log.warning("refused a rename over %s uid=%s: %s; %s", self._shown(target), uid, cause, advice)
            raise errors.NotPermitted(f"{cause}: {advice}")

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
