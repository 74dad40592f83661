"""What a share does with changes of modes and ACLs, where all its people act as the owner of its files.

For example, `chmod 600 notes` is refused, since every colleague could still read that file. And
`rsync -a src/ ~/team` leaves the mode of the shared folder alone, which keeps the members' local users out.
"""

import stat
from typing import Final

from aspenfs import errors
from aspenfs.features.client_mounts.service.member.calls import ClientCall
from aspenfs.features.client_mounts.service.member.client_cache import Known
from aspenfs.vfs.tree import Attr, Now, SetAttr

_OTHERS_READ: Final = stat.S_IRGRP | stat.S_IROTH
_COPY_NS: Final = 5 * 10**9  # a copy sets its mode within this time after its mtime, also over a slow link


def is_private(mode: int) -> bool:
    """Whether a mode lets nobody but the owner read."""
    return not mode & _OTHERS_READ


def is_top(call: ClientCall, known: Known) -> bool:
    """Whether an inode is the shared folder itself."""
    steps = known.scope.steps(known.path)
    return len(steps) == len(known.path.names) and steps[-1][2] == known.ino


def allowed_change(call: ClientCall, known: Known, attr: Attr, wanted: SetAttr) -> SetAttr:
    """Returns the part of a change that takes effect. Raises NotPermitted for a mode that only hides."""
    if wanted.mode is None and wanted.gid is None:
        return wanted
    if stat.S_ISDIR(attr.mode) and is_top(call, known):
        return wanted._replace(mode=None, gid=None)
    hides = wanted.mode is not None and is_private(wanted.mode) and not is_private(attr.mode)
    if hides and not _is_copy(call, known, wanted):
        raise errors.NotPermitted("no mode hides a file from the people of a share")
    return wanted


def note_change(call: ClientCall, known: Known, made: SetAttr) -> None:
    """Records a change that has succeeded, for `_is_copy`."""
    if made.mode is not None:
        call.session.dated_at_ns.drop(known.number)
    elif _gives_time(made):
        call.session.dated_at_ns.keep(known.number, call.member.clock.monotonic_ns())


def _is_copy(call: ClientCall, known: Known, wanted: SetAttr) -> bool:
    """Whether a mode comes as a copy gets its source's: while it is written, or right after its times."""
    if _gives_time(wanted) or call.session.has_open_for_writing(known.number):
        return True
    dated_at_ns = call.session.dated_at_ns.get(known.number)
    return dated_at_ns is not None and call.member.clock.monotonic_ns() - dated_at_ns < _COPY_NS


def _gives_time(change: SetAttr) -> bool:
    """Whether a change sets the mtime to a given time. A plain touch(1) sets it to now."""
    return change.mtime_ns is not None and not isinstance(change.mtime_ns, Now)
