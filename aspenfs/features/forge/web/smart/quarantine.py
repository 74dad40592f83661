"""Holds the pack of a push in a private copy of the repository until its connectivity is verified."""

from collections.abc import Collection
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core.objects.loose import OBJECT_BYTES_MAX
from aspenfs.features.forge.service.git_process import LONG_S, capture_git
from aspenfs.features.forge.service.pack_cache import append, check_room
from aspenfs.features.forge.web.smart.exchange import HttpExchange
from aspenfs.limits import GIB, MIB

PACK_BYTES_MAX: Final = 8 * GIB
VERIFY_S: Final = 120  # for any pack, and a second more for each
VERIFY_BYTES_A_S: Final = MIB // 8  # of it
_EMPTY_PACK: Final = b"PACK\0\0\0\2\0\0\0\0"  # and a checksum
# Git streams blobs above the threshold. Below it, the limit refuses a huge object before it is inflated.
_INDEX_PACK: Final = ("-c", f"core.bigFileThreshold={1 << 62}", "index-pack", "--stdin", "--fix-thin")
_LIMITED: Final = {"GIT_ALLOC_LIMIT": str(OBJECT_BYTES_MAX + 1)}


class PushQuarantine:
    def __init__(self, copy: Path) -> None:
        self._copy, self._file = copy, copy / "incoming"
        self._size, self._is_empty = 0, False

    async def receive(self, exchange: HttpExchange) -> None:
        """Writes the rest of the request, which is the pack, to disk.

        Raises TooLarge, NoSpace, or InvalidArgument if the pack is missing or does not arrive in time.
        """
        with trio.move_on_after(LONG_S) as time_limit:
            while piece := await exchange.read(MIB):
                self._is_empty = not self._size and piece.startswith(_EMPTY_PACK)
                self._size += len(piece)
                if self._size > PACK_BYTES_MAX:
                    raise errors.TooLarge(
                        f"a push may have {PACK_BYTES_MAX // GIB} GiB: push older commits first"
                    )
                await append(self._file, piece)
        if time_limit.cancelled_caught or not self._size:
            raise errors.InvalidArgument("the pack of the push is missing, or did not come in time")

    async def complete(self) -> Path | None:
        """Adds the missing delta bases to a thin pack. Returns its path, or None if it has no objects.

        Raises InvalidArgument if git refuses the pack, and TooLarge for an oversized object.
        """
        if self._is_empty:
            return None
        check_room(self._copy, self._size)
        with self._file.open("rb") as file:
            done = await capture_git(
                self._copy, *_INDEX_PACK, stdin=file, environment=_LIMITED, timeout_s=self._timeout_s
            )
        await trio.Path(self._file).unlink()
        if "over limit" in done.stderr:
            raise errors.TooLarge(f"an object has more than {OBJECT_BYTES_MAX} bytes: keep it in files/")
        if done.code or done.cut:
            raise errors.InvalidArgument(f"the pack was not stored: {done.stderr}")
        return self._copy / f"objects/pack/pack-{done.stdout.split(maxsplit=2)[1].decode()}.pack"

    async def check_connected(self, tips: Collection[bytes], is_shallow: bool) -> None:
        """Raises InvalidArgument unless the copy has every object that is reachable from `tips`."""
        done = await capture_git(
            self._copy,
            "rev-list",
            "--objects",
            "--quiet",
            "--stdin",
            "--not",
            "--all",
            stdin=b"\n".join(tips) + b"\n",
            timeout_s=self._timeout_s,
        )
        if done.code:
            advice = "run `git fetch --unshallow` first" if is_shallow else "run `git fsck`, and push again"
            raise errors.InvalidArgument(f"objects are missing: {advice} ({done.stderr.strip()})")

    @property
    def _timeout_s(self) -> int:
        return VERIFY_S + self._size // VERIFY_BYTES_A_S
