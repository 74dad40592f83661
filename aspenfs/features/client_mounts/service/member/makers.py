"""Records which user of a client has made a file, in an export whose files all belong to one user.

Clients of the same name show that *maker* as the owner. It gives no right on a member.

In such an export, only a call that makes an inode carries its user. The member stores `UID:GID@CLIENT` as the
extended attribute `trusted.aspen.maker`, or as a key's attribute `maker`, in the creating transaction. While
the export's user owns the inode, entries for clients of that name have those ids, inverted.
"""

import re
import stat
from typing import Final

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES, KV
from aspenfs.features.client_mounts.core.protocol import CallUser
from aspenfs.features.client_mounts.service.member.session import Session
from aspenfs.vfs.tree import Attr, SetAttr

# A record has a uid, a gid and the client's name.
_RECORD: Final = re.compile(rb"(\d{1,10}):(\d{1,10})?@(.*)")


def record_for(session: Session, user: CallUser, tree: int, directory: Attr) -> bytes:
    """Returns the record for a new inode in a directory."""
    gid = _maker(session, tree, directory)[1] if directory.mode & stat.S_ISGID else user.gid
    return f"{user.uid}:{'' if gid is None else gid}@{session.grant.client}".encode()


def _maker(session: Session, tree: int, attr: Attr) -> tuple[int | None, int | None]:
    """Returns the client's ids that stand for the owner and the group of an inode."""
    export = session.grant.stored.export
    member = session.member
    if export.trust or export.is_share or tree not in (FILES, KV) or attr.uid != export.uid:
        return None, None
    record = _RECORD.fullmatch((member.files if tree == FILES else member.kv).maker_of(attr.ino))
    if record is None or record[3] != session.grant.client.encode():
        return None, None
    return int(record[1]), int(record[2]) if record[2] and attr.gid == export.gid else None


def shown(session: Session, tree: int, attr: Attr) -> Attr:
    """Returns attributes for an answer, in which an id of the client has its bits inverted."""
    uid, gid = _maker(session, tree, attr)
    return attr if uid is None else attr._replace(uid=~uid, gid=attr.gid if gid is None else ~gid)


def without_maker(session: Session, tree: int, attr: Attr, wanted: SetAttr) -> SetAttr:
    """Returns a change without the maker's ids. Raises NotPermitted if it has others in their place."""
    uid, gid = _maker(session, tree, attr)
    if uid is None:
        return wanted
    if wanted.uid not in (None, uid) or (gid is not None and wanted.gid not in (None, gid)):
        raise errors.NotPermitted("a client cannot change owners")
    return wanted._replace(uid=None, gid=wanted.gid if gid is None else None)
