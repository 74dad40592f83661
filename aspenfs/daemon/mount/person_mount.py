"""The differences of a client mount whose export is a share, or has `--trust login`.

The person's groups exist only on the members, so this kernel would refuse what they allow. It would also
refuse the calls by which a daemon without root raises inotify events for the files of other owners. It
therefore checks no permission, and the member checks all. The mount must then be closed to other local users.
"""

import os
from typing import Any

from aspenfs import errors
from aspenfs.daemon.options.mount_options import MountOptions
from aspenfs.features.client_mounts.tree.tree import RemoteTree
from aspenfs.fuse.operations import Operations, errors_to_errno


def check_options(options: MountOptions) -> None:
    """Raises InvalidArgument for a mount option that needs the kernel's checks."""
    if options.allow_other:
        raise errors.InvalidArgument(
            "a share or an export with --trust login cannot be mounted with allow_other, since every local "
            "user would act as this person: mount it with -o noallow_other"
        )
    if (options.uid, options.gid, options.umask) != (None, None, None):
        raise errors.InvalidArgument(
            "uid=, gid= and umask= cannot change the rights in a share or an export with --trust login: "
            "leave them out"
        )


def answer_access(operations: Operations) -> None:
    """Adds a handler for ACCESS, which such a kernel sends for access(2) and chdir(2)."""

    @errors_to_errno
    async def access(inode: int, wanted: int, caller: Any) -> bool:
        tree, ino = operations.fs.inodes.locate(inode)
        if wanted == os.F_OK:  # the lookup has found the name
            return True
        if isinstance(tree, RemoteTree):
            return await tree.allows(ino, wanted)
        return not wanted & os.W_OK  # it is the top directory

    operations.access = access  # type: ignore[method-assign, assignment]
