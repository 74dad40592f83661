"""Draws the calls of savers, and says of each what the manual promises.

The model knows no content: a local disk has that. It knows who has which file open, which open files may have
a draft, and so which row of the table "Differences from a local disk" in docs/reference/kv.md exempts a call.
"""

import fcntl
import os
import random
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.support.mount.calls import NOREPLACE

NAMES = "a", "b", "c"
PROCESSES, DESCRIPTORS = 3, 4  # the first process is the parent of the others
# The first column of that table.
DRAFT, WRITERS, READER, LINK = "a draft", "two writers", "an open reader", "link(2)"
REPLACED = "a replaced key"
MODE, NAME, UNNAMED = "a secret's mode", "a secret's name", "O_TMPFILE"
LARGER = "a larger size"  # that part of the row READER

LOOKS = {"cat", "stat", "list", "read", "fstat"}
_WRITES = {"write", "pwrite", "ftruncate"}
_LOCKS = {"flock", "lockf"}
_ON_NAMES = {"open", "cat", "stat", "truncate", "chmod", "unlink", "link", "rename"}
_ON_NOTHING = {"list", "fork", "exit"}
_WEIGHTS = {
    "open": 14,
    "write": 22,
    "pwrite": 4,
    "ftruncate": 7,
    "close": 10,
    "dup": 4,
    "fork": 3,
    "exit": 2,
    "fsync": 3,
    "fdatasync": 1,
    "flock": 5,
    "lockf": 4,
    "fchmod": 3,
    "futimens": 1,
    "seek_end": 1,
    "rename": 7,
    "link": 3,
    "unlink": 2,
    "truncate": 1,
    "chmod": 2,
    "cat": 3,
    "stat": 2,
    "read": 3,
    "fstat": 3,
    "list": 1,
}
_FLAGS = {  # each with its chance
    os.O_CREAT: 0.7,
    os.O_TRUNC: 0.4,
    os.O_EXCL: 0.15,
    os.O_APPEND: 0.2,
    os.O_CLOEXEC: 0.4,
    os.O_SYNC: 0.03,
    os.O_DSYNC: 0.03,
    os.O_NOFOLLOW: 0.1,
    os.O_NONBLOCK: 0.1,
    os.O_NOCTTY: 0.1,
    os.O_NOATIME: 0.05,
    os.O_DIRECTORY: 0.005,
    os.O_TMPFILE: 0.005,
}
_MODES = 0o600, 0o644, 0o644, 0o640, 0o666, 0o444


class Call(NamedTuple):
    """`subject` is a name, a descriptor's number, or a child's."""

    process: int
    kind: str
    subject: str | int
    rest: tuple = ()

    @property
    def flags(self):
        return self.rest[0] if self.kind == "open" else 0

    def __str__(self):
        rest = [f"{one[:1]} * {len(one)}" if isinstance(one, bytes) else repr(one) for one in self.rest]
        if self.kind == "open":
            names = (name for name in dir(os) if name[:2] == "O_" and getattr(os, name) in _FLAGS)
            flags = {getattr(os, name): name for name in names if not getattr(os, name) & ~self.flags}
            rest[:2] = (
                "|".join([("O_RDONLY", "O_WRONLY", "O_RDWR")[self.flags & 3], *flags.values()]),
                oct(self.rest[1]),
            )
        return f"{self.process}: {self.kind}({', '.join([str(self.subject), *rest])})"


@dataclass(eq=False)
class File:
    """`links` are the files that are this one on a disk. `lockers` may lock all of it exclusively."""

    links: list[File] = field(default_factory=list)
    lockers: set = field(default_factory=set)
    keys: set = field(default_factory=lambda: {object()})  # its own, and those that it has replaced
    has_namesake: bool = False  # another file was open under its name when it was made
    is_unstored: bool = False  # it may be only a draft


@dataclass(eq=False)
class Open:
    """An open file description. If it `is_outdated`, another one has changed the file since it was opened.
    `authors` have opened or written it, and `first_s` is when it first changed the file.
    """

    file: File
    name: str  # by which it was opened
    flags: int
    authors: set[int]
    opener: int
    is_creator: bool
    has_draft: bool = False
    is_written: bool = False  # its draft certainly is more than a truncation
    may_be_written: bool = False
    has_mode: bool = False
    is_outdated: bool = False
    is_overtaken: bool = False  # that change has met its draft
    is_editor: bool = False
    is_emptied: bool = False
    may_begin: bool = False
    has_locked: bool = False
    has_namesake: bool = False  # another file has had its name since
    later_name: str = ""  # to which it has followed a rename
    first_s: float | None = None

    @property
    def writes(self):
        return bool(self.flags & os.O_ACCMODE)

    def is_shown_to(self, process):
        """Whether a process can read its draft of a secret."""
        return self.is_creator and self.opener in (0, process) and not self.file.has_namesake

    def note_stored(self):
        self.file.is_unstored &= not self.has_draft
        self.may_begin |= self.has_draft
        self.has_draft = self.is_written = self.may_be_written = self.is_emptied = self.has_mode = False


class Model:
    def __init__(self, existing, *, has_keys):
        self.has_keys, self.names = has_keys, {name: File() for name in existing}
        self.tables: dict[int, dict[int, Open]] = {0: {}}  # by process and descriptor
        self._closes_on_exec: set[tuple[int, int]] = set()

    # --- calls ---

    def draw(self, dice: random.Random) -> Call:
        process, (kind,) = dice.choice(list(self.tables)), dice.choices(*zip(*_WEIGHTS.items(), strict=True))
        table, name, size = self.tables[process], dice.choice(NAMES), dice.choice((0, 0, 0, 1, 3, 7, 5000))
        data = bytes([dice.randrange(97, 123)]) * dice.choice((1, 2, 4, 9, 9, 4200))
        free, lock = (
            dice.randrange(DESCRIPTORS),
            dice.choice((*[fcntl.LOCK_EX] * 2, fcntl.LOCK_SH, fcntl.LOCK_UN)),
        )
        access = dice.choice((os.O_WRONLY, os.O_WRONLY, os.O_WRONLY, os.O_RDWR, os.O_RDWR, os.O_RDONLY))
        for flag, chance in _FLAGS.items():
            access |= flag * (dice.random() < chance)
        rests = {
            "open": (access, dice.choice(_MODES), free),
            "write": (data,),
            "pwrite": (data, size),
            "dup": (free,),
            "flock": (lock,),
            "lockf": (lock, dice.choice((0, 0, 1))),
            "link": (dice.choice(NAMES),),
            "rename": (dice.choice(NAMES), dice.choice((0, 0, 0, NOREPLACE))),
            "futimens": ((1, 1),),
            **dict.fromkeys(("truncate", "ftruncate"), (size,)),
            **dict.fromkeys(("chmod", "fchmod"), (dice.choice(_MODES),)),
        }
        if kind in ("fork", "exit"):
            return Call(0, kind, dice.randrange(1, PROCESSES))
        if kind != "open" and self.names and dice.random() < 0.9:
            name = dice.choice(sorted(self.names))
        subject = "." if kind == "list" else name if kind in _ON_NAMES else dice.choice([*table] or [0])
        return Call(process, kind, subject, rests.get(kind, ()))

    def is_possible(self, call):
        if call.kind in ("fork", "exit"):
            return (call.subject in self.tables) == (call.kind == "exit")
        if (table := self.tables.get(call.process)) is None or (
            call.kind in ("open", "dup") and call.rest[-1] in table
        ):
            return False
        return call.kind in _ON_NAMES | _ON_NOTHING or call.subject in table

    def endings(self):
        """Yields the calls that close everything."""
        while child := max(self.tables):
            yield Call(0, "exit", child)
        while self.tables[0]:
            yield Call(0, "close", next(iter(self.tables[0])))

    # --- what is open ---

    def opens(self, file=None):
        found = dict.fromkeys(one for table in self.tables.values() for one in table.values())
        return [one for one in found if file in (None, one.file)]

    def _subject(self, call) -> tuple[Open | None, File | None]:
        if call.kind in _ON_NAMES | _ON_NOTHING:
            return None, self.names.get(call.subject)
        own = self.tables[call.process][call.subject]
        return own, own.file

    def is_stored(self, name):
        """Whether every host must have the content that a disk has."""
        return name not in self.names or not any(one.has_draft for one in self.opens(self.names[name]))

    def _lives(self, file):
        return file in self.names.values() or self.opens(file)

    # --- the manual's table ---

    def exemption(self, call) -> str | None:
        """Returns the row by which a call may differ from that on a disk."""
        kind, (own, file) = call.kind, self._subject(call)
        mode = call.rest[1] if kind == "open" else call.rest[0] if "chmod" in kind else 0o600
        if call.flags & os.O_TMPFILE == os.O_TMPFILE:
            return UNNAMED
        if not (self.has_keys or mode & 0o200):
            return MODE
        if file is None:
            return None
        others = [one for one in self.opens(file) if one is not own]
        drafts, truncates = [one for one in others if one.has_draft], bool(call.flags & os.O_TRUNC)
        changes = kind in _WRITES or kind == "truncate" or truncates
        if kind == "rename" and self.names.get(call.rest[0]) in file.links:
            return LINK
        if (changes or kind in _LOCKS or "chmod" in kind) and any(map(self._lives, file.links)):
            return LINK
        if self.has_keys and kind in _LOCKS and any(one.has_locked for one in self._namesakes(file)):
            return REPLACED
        if not self.has_keys and self._goes_by_name(call, own, file):
            return NAME
        if kind in ("rename", "link") and not self.has_keys and len(drafts) > 1:
            return WRITERS
        if changes and self._meets_writer(call, own, drafts):
            return WRITERS
        if any(one.has_mode for one in drafts) and kind in ("open", "truncate", "chmod", "fchmod"):
            return DRAFT
        is_hidden = not self.has_keys and drafts and not any(one.is_shown_to(call.process) for one in drafts)
        if is_hidden and kind == "open" and not call.flags & os.O_ACCMODE and file.is_unstored:
            return DRAFT
        if kind in ("read", "fstat", "seek_end") and own.is_outdated:
            return READER
        if kind in ("stat", "fstat", "seek_end") and any(one.is_outdated for one in others):
            return READER
        is_successor = any(one.name == call.subject and one.file is not file for one in self.opens())
        if kind == "stat" and is_successor and not self.has_keys:  # a secret inherits the inode of its name
            return READER
        if kind == "fstat" and own.has_draft and own.opener != call.process:
            return DRAFT
        if kind == "cat" and len(drafts) == 1 and drafts[0].is_written:
            return None if self.has_keys or drafts[0].is_shown_to(call.process) else DRAFT
        if drafts and (kind in LOOKS or kind == "seek_end"):
            return DRAFT
        is_larger = kind == "stat" and not self.has_keys and self._has_replaced(call.subject, file)
        return LARGER if is_larger else None

    def _has_replaced(self, name, file):
        """Whether another file is open that has last followed a rename to this name."""
        return any(one.later_name == name and one.file is not file for one in self.opens())

    def _namesakes(self, file):
        """Returns the open files that a rename has replaced by this one, or the reverse."""
        return [one for one in self.opens() if one.file is not file and one.file.keys & file.keys]

    def _goes_by_name(self, call, own, file):
        """Whether a call on a secret meets an open file that has lost the name by which it was opened."""
        name = own.name if own else call.subject
        moved = [one for one in self.opens(file) if one.name != name]
        strangers = [one for one in self.opens() if one.name == name and one.file is not file]
        if call.kind in _LOCKS:
            return moved or strangers or self.names.get(name) is not file
        if "sync" in call.kind:
            return any(one.has_draft for one in strangers)
        if call.kind in ("fstat", "seek_end"):
            return moved or strangers or own.has_namesake or self._has_replaced(name, file)
        return own is None and any(one.has_draft for one in moved + strangers)

    def _meets_writer(self, call, own, drafts):
        if own and own.flags & os.O_APPEND and call.kind != "ftruncate":
            is_at_once = self.has_keys and not own.has_draft
            is_second = any(one.may_be_written or own.is_outdated for one in drafts)
            return not is_at_once and (own.is_overtaken or is_second)
        only_cuts = call.kind == "truncate" or (call.kind == "open" and not call.flags & os.O_ACCMODE)
        if only_cuts and not self.has_keys:
            return any(one.writes for one in self.opens(self.names[call.subject]))
        if own and (own.is_overtaken or (own.is_outdated and not self.has_keys)):
            return True
        creators = [one for one in drafts if one.is_creator and one.file.is_unstored]
        edits = [one for one in drafts if not (self.has_keys or one in creators or one.flags & os.O_TRUNC)]
        return edits or any(one.may_be_written or not call.flags & os.O_TRUNC for one in drafts)

    # --- the rule for revisions ---

    def apply(self, call, now_s: float) -> set[File]:
        """Follows a call that has succeeded. Returns the files whose state it may have stored."""
        stored = self._apply(call, now_s)
        for one in self.opens():
            for name in one.name, one.later_name:
                one.has_namesake |= self.names.get(name, one.file) is not one.file
        return stored

    def _apply(self, call, now_s: float) -> set[File]:
        kind, (own, file) = call.kind, self._subject(call)
        if kind == "open":
            return self._open(call, file)
        if kind in ("close", "exit"):
            return self._close(call)
        if kind == "fork":
            self.tables[call.subject] = dict(self.tables[0])
            self._closes_on_exec |= {
                (call.subject, number) for one, number in self._closes_on_exec if not one
            }
        elif kind == "dup":
            self.tables[call.process][call.rest[0]] = own
        elif kind in _WRITES:
            own.authors.add(call.process)
            own.first_s = own.first_s or now_s
            return self._write(call, own)
        elif kind == "truncate":
            self._note_change(file, None)
            return {file}
        elif kind in ("chmod", "fchmod", "futimens"):
            for one in self.opens(file) if self.has_keys else ():
                one.has_mode |= one.has_draft
                one.first_s = one.first_s or now_s
        elif kind in _LOCKS:
            self._lock(call, own)
            return {file}
        elif "sync" in kind:
            own.note_stored()
            return {file}
        elif kind == "cat":
            return self._unlock_by_close(file, call.subject)
        elif kind in ("unlink", "link", "rename"):
            return self._name(call, file)
        return set()

    def refused(self, call) -> set[File]:
        """Like `apply`, for a call that has failed. A draft is stored before its file asks for a lock."""
        if call.kind not in _LOCKS:
            return set()
        own, file = self._subject(call)
        own.is_emptied, own.may_begin = False, True
        return {file}

    def timed(self, now_s):
        """Returns the keys whose timer may have run out."""
        return {one.file for one in self.opens() if self.has_keys and now_s - (one.first_s or now_s) >= 1}

    def _open(self, call, file):
        flags, is_new = call.flags, file is None
        file = self.names.setdefault(call.subject, File(is_unstored=True))
        if is_new:
            file.has_namesake = any(one.name == call.subject for one in self.opens())
        own = self.tables[call.process][call.rest[-1]] = Open(
            file, call.subject, flags, {call.process}, call.process, is_new
        )
        if flags & os.O_CLOEXEC:
            self._closes_on_exec.add((call.process, call.rest[-1]))
        own.is_outdated = any(one.has_draft for one in self.opens(file)) and not flags & os.O_TRUNC
        if not (is_new or flags & os.O_TRUNC):
            return set()
        self._note_change(file, own)
        is_exclusive = is_new and flags & os.O_EXCL
        is_replacing = flags & os.O_TRUNC or flags & (os.O_ACCMODE | os.O_APPEND) == os.O_WRONLY
        is_at_once = is_exclusive or not (own.writes and is_replacing)
        own.may_begin, own.has_draft = True, not (is_at_once and (self.has_keys or not own.writes))
        own.is_emptied = own.has_draft and bool(flags & os.O_TRUNC)
        return {file} if is_at_once else set()

    def _note_change(self, file, own):
        is_in_place = own is None or (
            own.flags & (os.O_APPEND | os.O_TRUNC) == os.O_APPEND and not own.has_draft
        )
        for one in self.opens(file):
            if one is not own:
                one.is_outdated = True
                one.is_overtaken |= one.has_draft or (one.may_begin and not is_in_place)

    def _write(self, call, own):
        file, is_cut = own.file, call.kind == "ftruncate"
        appends, empties = own.flags & os.O_APPEND and not is_cut, is_cut and not call.rest[0]
        self._note_change(file, own)
        is_in_place = self.has_keys and own.flags & os.O_RDWR and not (file.lockers or own.is_emptied)
        is_in_place = is_in_place and (own.is_editor or not empties)
        own.is_editor |= bool(is_in_place and not is_cut)
        own.is_emptied |= empties and not is_in_place
        may_begin = empties or own.may_begin or any(one.has_locked for one in self.opens(file))
        if own.has_draft or not (self.has_keys and (appends or (is_in_place and not may_begin))):
            own.has_draft, own.is_written = (
                True,
                not empties and (own.is_written or not may_begin or not is_in_place),
            )
            own.may_be_written = not empties
        is_in_place = is_in_place or (self.has_keys and is_cut and own.flags & os.O_APPEND and not empties)
        is_synced = own.flags & os.O_DSYNC and not is_cut
        if is_synced:
            own.note_stored()
        return {file} if is_in_place or appends or is_synced else set()

    def _lock(self, call, own):
        is_whole = call.rest[0] == fcntl.LOCK_EX and call.rest[1:] in ((), (0,))
        (own.file.lockers.add if is_whole else own.file.lockers.discard)(own)
        own.has_locked = True
        if call.rest[0] == fcntl.LOCK_UN:  # the kernel may not pass it on
            own.is_emptied = False
        elif own.is_written:
            own.note_stored()
        elif own.has_mode:  # the lock stores these attributes, and with them a mere truncation
            own.is_emptied = False

    def _unlock_by_close(self, file, name):
        """Returns the files whose lock a close(2) may have ended. Edits in place may follow."""
        same = (one for one in self.opens() if one.file is file or (one.name == name and not self.has_keys))
        locked = [one for one in same if one.has_locked]
        for one in locked:
            one.file.lockers.clear()
            one.is_emptied = False
        return {one.file for one in locked}

    def _close(self, call):
        process = call.subject if call.kind == "exit" else call.process
        table, files = self.tables[process], set()
        for number in list(table) if call.kind == "exit" else [call.subject]:
            own = table.pop(number)
            self._closes_on_exec.discard((process, number))
            # A child's copy with O_CLOEXEC counts only once that child has written.
            is_held = any(
                other is own and (holder in own.authors or (holder, at) not in self._closes_on_exec)
                for holder, theirs in self.tables.items()
                for at, other in theirs.items()
            )
            files |= self._unlock_by_close(own.file, own.name)
            if (own.writes and not is_held) or own.has_locked:
                files.add(own.file)
                own.file.lockers.clear()
                own.is_emptied &= is_held  # a child that goes on with it edits the stored value
        if call.kind == "exit":
            del self.tables[process]
        return files

    def _name(self, call, file):
        if call.kind == "unlink":
            del self.names[call.subject]
            return set()
        target = call.rest[0]
        if target == call.subject:
            return {file}
        for one in self.opens(file):
            may_stay = call.kind == "rename" and one.has_draft and not one.may_be_written
            one.note_stored()
            one.has_draft = may_stay
            one.later_name = target if call.kind == "rename" else one.later_name
        if call.kind == "rename":
            file.keys |= self.names.get(target, file).keys
            self.names[target] = self.names.pop(call.subject)
            return {file}
        self.names[target] = copy = File([file, *file.links])
        for other in copy.links:
            other.links.append(copy)
        return {file, copy}
