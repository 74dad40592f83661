"""A client's copy of a secret's draft, from which another member restores it. It is only ever in memory."""

from typing import Any

from aspenfs.features.client_mounts.core.protocol import DATA_BYTES_MAX
from aspenfs.features.client_mounts.tree.link import RemoteCall
from aspenfs.vfs.values.draft_buffer import DraftBuffer


class KeptDraft:
    """Its arguments are a member's `DraftCopy`. Only members read `versions`."""

    def __init__(self, content: bytes, is_changed: bool, appended_from: int | None, *versions: Any) -> None:
        self._buffer = DraftBuffer(content, DATA_BYTES_MAX)
        self.is_changed = is_changed
        self._buffer.appended_from = appended_from
        self._versions = versions

    def apply(self, call: RemoteCall) -> None:
        """Repeats a write or truncation that the member has accepted."""
        self.is_changed = True
        if call.name == "resize_draft":
            self._buffer.resize(call.arguments.size)
        elif call.arguments.appends:
            self._buffer.append(call.arguments.data)
        else:
            self._buffer.write(call.arguments.offset, call.arguments.data)

    def renamed(self) -> None:
        """Drops the versions of its former name. An edit in place then conflicts with any."""
        self._versions = None if self._versions[0] is None else 0, None, False

    def fields(self) -> tuple[Any, ...]:
        return self._buffer.whole(), self.is_changed, self._buffer.appended_from, *self._versions
