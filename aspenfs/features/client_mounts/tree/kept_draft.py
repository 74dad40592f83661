"""A client's copy of a secret's draft, from which another member restores it. It is only ever in memory."""

from typing import Any

from aspenfs.features.client_mounts.core.protocol import DATA_BYTES_MAX
from aspenfs.features.client_mounts.tree.link import RemoteCall
from aspenfs.vfs.buffer import Buffer


class KeptDraft:
    """Its arguments are a member's `DraftCopy`. Only members read `versions`."""

    def __init__(self, content: bytes, is_changed: bool, appended_from: int | None, *versions: Any) -> None:
        self._buffer, self.is_changed, self._versions = Buffer(content, DATA_BYTES_MAX), is_changed, versions
        self._appended_from = appended_from

    def apply(self, call: RemoteCall) -> None:
        """Repeats a write or truncation that the member has accepted."""
        self.is_changed, appends = True, False
        if call.name == "resize_draft":
            self._buffer.resize(call.arguments[1])
        else:
            _, offset, data, appends = call.arguments
            self._buffer.write(len(self._buffer) if appends else offset, data)
        if not appends:
            self._appended_from = None

    def fields(self) -> tuple[Any, ...]:
        return self._buffer.whole(), self.is_changed, self._appended_from, *self._versions
