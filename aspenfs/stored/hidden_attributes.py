"""What `.snapshots` hides of a file, so that no former program or device can be used there.

A rollback must restore these all the same. So a file that has any offers them in one extended attribute,
which is not listed and cannot be set. Its value is the mode, the device number and the capability, in hex.
"""

from typing import Final, NamedTuple, Self

HIDDEN_XATTR: Final = b"system.aspen.hidden"
# A live file has this unlisted attribute while any host has it open for writing, so that a rollback skips it.
WRITTEN_XATTR: Final = b"system.aspen.written"
# A client without trust may show other owners and groups than the stored ones. There each inode has this
# unlisted attribute, with its `StoredOwners`, so that a rollback changes neither by accident.
OWNERS_XATTR: Final = b"system.aspen.owners"


class StoredOwners(NamedTuple):
    is_own: bool  # the inode belongs to the export's user
    gid: int  # as on the members

    @property
    def packed(self) -> bytes:
        return b"%d %d" % self

    @classmethod
    def unpack(cls, packed: bytes) -> Self:
        is_own, gid = packed.split()[:2]
        return cls(is_own == b"1", int(gid))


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
