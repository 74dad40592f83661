"""What `.snapshots` hides of a file, so that no former program or device can be used there.

A rollback must restore these all the same. So a file that has any offers them in one extended attribute,
which is not listed and cannot be set. Its value is the mode, the device number and the capability, in hex.
"""

from typing import Final, NamedTuple, Self

HIDDEN_XATTR: Final = b"system.aspen.hidden"
# A live file has this unlisted attribute while any host has it open for writing, so that a rollback skips it.
WRITTEN_XATTR: Final = b"system.aspen.written"


class HiddenAttributes(NamedTuple):
    mode: int  # with the set-ID bits
    rdev: int
    capability: bytes  # the value of `security.capability`, or nothing

    @property
    def packed(self) -> bytes:
        return f"{self.mode:x} {self.rdev:x} {self.capability.hex()}".encode()

    @classmethod
    def unpack(cls, packed: bytes) -> Self:
        mode, rdev, capability = packed.decode().split(" ")[:3]
        return cls(int(mode, 16), int(rdev, 16), bytes.fromhex(capability))
