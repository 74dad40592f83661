"""Refuses each step of a rollback that would not be exact, or that its user could not undo.

`before` runs ahead of a step's work, and `at_last` just before the step replaces or deletes a name. Both
raise Skip or OSError, and change nothing.
"""

import errno
import fcntl
import os
import stat
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from aspenfs.features.files.cli.undo.attributes import DEFAULT_ACL, Attributes, Skip, User, owner_text
from aspenfs.features.files.cli.undo.comparison import Difference, Pair
from aspenfs.features.files.cli.undo.drafts import is_draft
from aspenfs.features.files.cli.undo.plan import Action, Step, about, reason_of
from aspenfs.features.files.cli.undo.trees import (
    OTHER_UID,
    Names,
    Signature,
    Stat,
    Tree,
    is_directory,
    is_file,
    read_xattr,
)
from aspenfs.stored.hidden_attributes import WRITTEN_XATTR

_CHANGED: Final = "it has changed during the rollback"
_UNRECOVERABLE: Final = "you could not restore its current contents from the history afterwards: ask root"
_FLOCK: Final = struct.Struct("hhqqi4x")  # type, whence, start, length and pid, as fcntl(2) takes them
_READ_WRITE: Final = os.R_OK | os.W_OK
_WRITE_BITS: Final = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH


class Checks:
    """`saved` is the moment that the undo goes back to. A dry run has none."""

    def __init__(self, old: Tree, live: Tree, saved: Tree | None, user: User) -> None:
        self._old = old
        self._live = live
        self._saved = saved
        self._user = user
        self.relinked = set[int]()  # the live inodes whose ctime this rollback has changed
        # Maps each inode that it has mended in place to the result, which its newer hard links then show.
        self.mended = dict[int, Stat]()

    def before(self, step: Step) -> None:
        if step.action not in (Action.RESET, Action.REWRITE):
            self._check_directory(step.path)
        if step.action is Action.RENAME:
            self._check_directory(step.source)
            self._check_saved(step.source, step.pairs[0].live)
            return
        for pair in step.pairs:
            with _naming(pair, step):
                if step.action is Action.RESET:
                    self._check_reset(pair)
                elif step.action is Action.REWRITE:
                    self._check_rewrite(pair)
                elif pair.difference is not Difference.NONE or is_directory(pair.live):
                    self._check_replacement(pair)

    def at_last(self, step: Step) -> None:
        for pair in step.pairs:
            with _naming(pair, step):
                if pair.live is not None:
                    self._check_live(step, pair, self.mended.get(pair.live.st_ino, pair.live))

    # --- rights ---

    def _check_directory(self, path: Names) -> None:
        """Checks that the user may add or remove this name."""
        if not path:
            raise Skip("the root of the mount cannot be replaced")
        directory = self._live.stat(path[:-1])
        if directory is None or self._user.owns(directory.st_uid):  # a dry run has not made it
            return
        if not self._live.may(path[:-1], os.W_OK | os.X_OK):
            raise Skip(f"you may not change its directory: ask {owner_text(directory.st_uid)}")

    def _check_reset(self, pair: Pair) -> None:
        assert pair.live is not None
        if not self._user.owns(pair.live.st_uid):
            raise Skip(f"only its owner can change its attributes: ask {self._helper(pair)}")
        wanted = self._check_obtainable(pair, pair.live.st_gid)
        present = Attributes.at(self._live, pair.path)
        self._check_recoverable(present, wanted.gid)
        if self._user.is_mapped:
            self._check_default_acl(present, wanted)
        if any(value is None and name not in wanted.xattrs for name, value in present.xattrs.items()):
            raise Skip("you cannot read its current attributes, so you could not undo the rollback")
        self._check_saved(pair.path, pair.live)

    def _check_rewrite(self, pair: Pair) -> None:
        assert pair.live is not None
        former = Attributes.at(self._old, pair.path)
        if not self._user.owns(pair.live.st_uid) and not former.has_rights_of(
            Attributes.at(self._live, pair.path)
        ):
            raise Skip(f"only its owner can change its mode or ACL: ask {owner_text(pair.live.st_uid)}")
        self._check_version(pair)
        self._check_saved_contents(pair.path, pair.live)

    def _check_replacement(self, pair: Pair) -> None:
        if pair.old is not None:
            self._check_version(pair)
            # A mapped user tries any group. If the member refuses it, the copy gets no rights for a group.
            self._check_obtainable(pair, pair.old.st_gid if self._user.is_mapped else pair.given_gid)
        if pair.live is None:
            return
        if pair.old is None and not self._user.owns(pair.live.st_uid):
            raise Skip(f"it is newer and belongs to {owner_text(pair.live.st_uid)}, who can delete it")
        self._check_saved_contents(pair.path, pair.live)  # first, since --force cannot help with that
        if is_file(pair.live) and pair.live.st_nlink > 1 and not self._user.owns(pair.live.st_uid):
            raise Skip(_UNRECOVERABLE)  # it would live on, and so not count as removed by this user
        present = Attributes.at(self._live, pair.path)
        self._check_recoverable(present, pair.given_gid)
        if self._user.is_mapped and is_directory(pair.live):  # a new one inherits its default ACL
            self._check_default_acl(present, Attributes.at(self._live, pair.path[:-1]))

    def _check_version(self, pair: Pair) -> None:
        assert pair.old is not None
        try:
            if is_file(pair.old):
                with self._old.open(pair.path):
                    pass
        except PermissionError:
            raise Skip(f"you may not read that version: ask {self._helper(pair)}") from None

    def _check_obtainable(self, pair: Pair, given_gid: int | None) -> Attributes:
        """Returns the attributes that the pair will get."""
        wanted = self._user.nearest(Attributes.at(self._old, pair.path), given_gid)
        if obstacle := self._user.obstacle(wanted, given_gid):
            helper = "root" if self._user.owns(wanted.uid) else self._helper(pair)
            choice = "" if self._user.takes_over else ", or add --force to make it yours"
            raise Skip(f"you cannot give it {obstacle}: ask {helper}{choice}")
        return wanted

    def _check_recoverable(self, present: Attributes, given_gid: int | None) -> None:
        if self._user.is_mapped and self._user.takes_over:
            given_gid = present.gid  # as --force allows, the undo may bring it back without its group
        if obstacle := self._user.obstacle(self._user.nearest(present, given_gid), given_gid):
            remedy = "ask root" if self._user.takes_over else "add --force to roll it back all the same"
            raise Skip(f"it now has {obstacle}, which you could not restore afterwards: {remedy}")

    def _check_default_acl(self, present: Attributes, afterwards: Attributes) -> None:
        """A client without trust can remove a default ACL, but never set one."""
        if present.xattrs.get(DEFAULT_ACL) not in (None, afterwards.xattrs.get(DEFAULT_ACL)):
            raise Skip("this client could not restore its default ACL afterwards: run this on a member")

    def _helper(self, pair: Pair) -> str:
        """Returns who can give a name its former state and owner, and how, to follow "ask"."""
        old = pair.old
        live = pair.live
        assert old is not None
        if self._user.owns(old.st_uid):
            return "root"
        if live is None or live.st_uid == old.st_uid:
            return owner_text(old.st_uid)
        # The owner has changed, as by a colleague's `sed -i`. The former owner cannot chown the inode, and
        # may replace it only if the history lets them read it afterwards.
        needs_chown = pair.difference is Difference.ATTRIBUTES
        shared_bits = live.st_mode >> 3 if live.st_gid == old.st_gid else live.st_mode
        is_shared = shared_bits & _READ_WRITE == _READ_WRITE
        if needs_chown or (is_file(live) and not is_shared):
            return "root"
        return f"{owner_text(old.st_uid)} to run this with --force"

    # --- the undo ---

    def _check_saved(self, path: Names, live: Stat | None) -> None:
        if self._saved is None or live is None:
            return
        saved = self._saved.stat(path)
        if saved is None or not _is_same(saved, live):
            raise Skip(_CHANGED)

    def _check_saved_contents(self, path: Names, live: Stat) -> None:
        self._check_saved(path, live)
        if not is_file(live):
            return
        if self._saved is None:  # the rule of `files/stored/version_rights.py`, for a dry run
            needed = os.R_OK if self._user.owns(live.st_uid) else os.R_OK | os.W_OK
            is_readable = self._live.may(path, needed)
        else:
            is_readable = _opens(self._saved, path)
        if not is_readable:
            raise Skip(_UNRECOVERABLE)

    # --- the present ---

    def _check_live(self, step: Step, pair: Pair, planned: Stat) -> None:
        path = step.source or pair.path
        # Unlike a stat, an open waits for the changes of all hosts, and finds the present inode of the name.
        can_be_opened = (is_file(planned) or is_directory(planned)) and self._live.may(path, os.R_OK)
        with self._live.open(path) if can_be_opened else self._live.pin(path) as inode:
            now = os.fstat(inode)
            ignores_ctime = planned.st_ino in self.relinked
            if now.st_ino != planned.st_ino or not _is_same(now, planned, ignores_ctime=ignores_ctime):
                raise Skip(_CHANGED)
            # Git has thousands of such objects, and each test costs a commit.
            is_immutable = pair.difference is Difference.NONE and not planned.st_mode & _WRITE_BITS
            loses_inode = pair.difference is not Difference.ATTRIBUTES
            if can_be_opened and is_file(now) and loses_inode and not is_immutable and _is_locked(inode):
                raise Skip("the file is locked: stop the program that uses it")
            # What a program wrote to it afterwards would be lost, or mixed with a version written in place.
            loses_contents = loses_inode and pair.difference is not Difference.NONE
            if is_file(now) and loses_contents and _has_writer(inode):
                raise Skip("the file is open for writing: stop the program that uses it")
        if is_directory(planned) and pair.unit is not None:
            new_names = set(self._live.names(path)) - pair.live_names
            if not all(map(is_draft, new_names)):
                raise Skip(_CHANGED)


@contextmanager
def _naming(pair: Pair, step: Step) -> Iterator[None]:
    """Adds the name of a unit's member to the reason why the unit is skipped."""
    try:
        yield
    except Skip as skip:
        raise Skip(about(pair, step.path, str(skip))) from None
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.ENODATA):
            raise
        raise Skip(about(pair, step.path, reason_of(error))) from None


def _is_same(one: Stat, other: Stat, *, ignores_ctime: bool = False) -> bool:
    """Whether an inode is unchanged. A directory's size and times follow its names, which count apart."""
    first = Signature.of(one)
    second = Signature.of(other)
    if second.uid == OTHER_UID:  # only the plan knows that
        second = second._replace(uid=first.uid)
    if is_directory(one):
        return first.rights == second.rights
    return first == (second._replace(ctime_ns=first.ctime_ns) if ignores_ctime else second)


def _opens(tree: Tree, path: Names) -> bool:
    try:
        with tree.open(path):
            return True
    except OSError as error:
        if error.errno in (errno.EACCES, errno.ENODATA):
            return False
        raise


def _is_locked(file: int) -> bool:
    """Whether a process of any host has a lock of fcntl(2) or flock(2) on the file."""
    holder = fcntl.fcntl(file, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    if _FLOCK.unpack(holder)[0] != fcntl.F_UNLCK:
        return True
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    fcntl.flock(file, fcntl.LOCK_UN)  # unlike a close, it is seen at once
    return False


def _has_writer(file: int) -> bool:
    """Whether a process of any host has the file open for writing."""
    return bool(read_xattr(file, WRITTEN_XATTR.decode()))
