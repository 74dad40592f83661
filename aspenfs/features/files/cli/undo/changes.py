"""Carries out the steps of a rollback by ordinary system calls. Copies share the version's stored data.

A new inode is completed as a draft, and then gets its name by one rename. Its owner and mode are set through
a descriptor, so a colleague who replaces a name meanwhile gains nothing from a rollback by root.
"""

import errno
import os
import signal
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Final, assert_never

from aspenfs.console.output import Failure, escape_bytes
from aspenfs.features.files.cli.undo import room
from aspenfs.features.files.cli.undo.attributes import Attributes, Skip, User, set_attributes
from aspenfs.features.files.cli.undo.checks import Checks
from aspenfs.features.files.cli.undo.comparison import Difference, Pair
from aspenfs.features.files.cli.undo.drafts import discard, new_draft, writable
from aspenfs.features.files.cli.undo.plan import Action, Copy, Plan, Step
from aspenfs.features.files.cli.undo.trees import (
    Names,
    Stat,
    Tree,
    data_ranges,
    is_directory,
    is_file,
    opened,
    path_of,
)
from aspenfs.host.linux import copy_file_range, renameat2
from aspenfs.limits import MIB
from aspenfs.vfs.rename_flags import RENAME_EXCHANGE, RENAME_NOREPLACE

_COPY_BYTES: Final = 64 * MIB  # between two reports of progress
_REPLACED: Final = "its directory was replaced during the rollback"
_HAS_QUOTA: Final = (
    "it has a quota, which only `aspen snapshot restore` can carry over: remove the quota first"
)


class Changes:
    """The changes of one rollback. `on_bytes` gets the size of each piece that is copied."""

    def __init__(
        self,
        plan: Plan,
        checks: Checks,
        old: Tree,
        live: Tree,
        saved: Tree,
        user: User,
        on_bytes: Callable[[int], None],
    ) -> None:
        self._checks = checks
        self._old = old
        self._live = live
        self._saved = saved
        self._user = user
        self._on_bytes = on_bytes
        self._copies = plan.copies
        # The inode of each directory that was compared or made. No other one gets a name from this rollback.
        self._directories = {
            pair.path: pair.live.st_ino for pair in plan.pairs if pair.live and is_directory(pair.live)
        }
        self._removed_s = 0.0  # when this rollback may last have removed a file
        self.without_group = set[Names]()  # the copies that a member has refused their group or ACLs
        self.unlinked: list[Names] = []  # the paths that a quota has kept from being hard links

    def apply(self, step: Step) -> None:
        """Raises Skip or OSError, after which the step has changed nothing."""
        try:
            self._apply(step)
        except Skip, OSError:
            self.without_group -= {pair.path for pair in step.pairs}
            raise
        finally:
            self._removed_s = time.monotonic()

    def apply_in_tight_quota(self, step: Step) -> None:
        """Repeats a step that a quota has refused. If only its result fits, the live files go first.

        The history has saved them. Raises like `apply`, or Failure if it cannot finish after that.
        """
        if not room.wait_for_room(self._live, step, room.growth(step), self._removed_s):
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        if step.action is Action.REWRITE or room.has_room(self._live, step, room.copied(step)):
            self.apply(step)
            return
        self._checks.at_last(step)
        removed = set[Names]()
        try:
            for pair in room.replaced_files(step):
                self._remove_at_once(pair)
                removed.add(pair.path)
            pairs = [replace(pair, live=None) if pair.path in removed else pair for pair in step.pairs]
            room.wait_for_room(self._live, step, room.copied(step), time.monotonic())
            self.apply(step._replace(pairs=pairs))
        except (Skip, OSError) as error:
            if not removed:
                raise
            raise Failure(
                f"{escape_bytes(b'/'.join(step.path))} was removed to make room in its quota, and is not "
                f"restored yet: {error}",
                advice="make room, and repeat this command with --before, or undo it",
            ) from None

    def _apply(self, step: Step) -> None:
        pair = step.pairs[0]
        match step.action:
            case Action.MAKE_DIRECTORY | Action.REPLACE | Action.REPLACE_TREE:
                self._replace(step)
            case Action.REPLACE_DATABASE:
                self._replace_database(step)
            case Action.RENAME:
                self._checks.at_last(step)
                self._rename(step.source, step.path, RENAME_NOREPLACE)
            case Action.RESET:
                self._reset(step, pair)
            case Action.REWRITE:
                self._rewrite(step, pair)
            case Action.DELETE:
                self._checks.at_last(step)
                self._remove(pair)
            case Action.KEEP | Action.SKIP:
                pass
            case _:
                assert_never(step.action)
        self._checks.relinked.update(pair.live.st_ino for pair in step.pairs if pair.live)

    def set_time(self, directory: Pair) -> None:
        """Gives a directory its former time, if it has as many names as it had and the user may."""
        assert directory.old is not None
        with suppress(OSError, Skip), self._directory(directory.path) as inode:
            if os.fstat(inode).st_size == directory.old.st_size:
                os.utime(path_of(inode), ns=(directory.old.st_atime_ns, directory.old.st_mtime_ns))

    # --- names ---

    @contextmanager
    def _directory(self, path: Names) -> Iterator[int]:
        with self._live.directory(path) as directory:
            ino = os.fstat(directory).st_ino
            if self._directories.setdefault(path, ino) != ino:
                raise Skip(_REPLACED)
            yield directory

    @contextmanager
    def _parent(self, path: Names) -> Iterator[int]:
        with self._directory(path[:-1]) as parent, writable(parent):
            yield parent

    def _rename(self, path: Names, new_path: Names, flags: int) -> None:
        with self._parent(path) as parent, self._parent(new_path) as new_parent:
            renameat2(parent, path[-1], new_parent, new_path[-1], flags)

    def _remove(self, pair: Pair) -> None:
        with self._parent(pair.path) as parent:
            remove = os.rmdir if is_directory(pair.live) else os.unlink
            remove(pair.path[-1], dir_fd=parent)

    def _remove_at_once(self, pair: Pair) -> None:
        """Removes a file and empties it, since a reader would keep its bytes in the quota."""
        assert pair.live is not None
        with ExitStack() as stack:
            file = None
            with suppress(PermissionError):  # then its bytes return when its last reader closes it
                file = stack.enter_context(self._live.open(pair.path, os.O_WRONLY))
            self._remove(pair)
            self._checks.relinked.add(pair.live.st_ino)
            if file is not None and pair.live.st_nlink == 1:
                os.ftruncate(file, 0)

    @contextmanager
    def _draft(self, path: Names) -> Iterator[Names]:
        """Yields a temporary name beside `path`, and then removes whatever has it."""
        draft = new_draft(path)
        try:
            yield draft
        finally:
            with suppress(OSError):  # the next rollback removes what is left
                discard(self._live, draft)

    # --- in place ---

    @contextmanager
    def _planned_inode(self, step: Step, pair: Pair, flags: int) -> Iterator[int]:
        assert pair.live is not None
        self._checks.at_last(step)  # before the open, which it would take for that of another writer
        with self._live.open(pair.path, flags) as inode:
            if os.fstat(inode).st_ino != pair.live.st_ino:
                raise Skip(_REPLACED)
            yield inode
            self._checks.mended[pair.live.st_ino] = os.fstat(inode)

    def _reset(self, step: Step, pair: Pair) -> None:
        with self._planned_inode(step, pair, os.O_PATH) as inode:
            present = Attributes.of(self._live, inode)
            try:
                set_attributes(self._live, inode, self._wanted(pair, present.gid))
            except OSError, Skip:
                with suppress(OSError, Skip):
                    set_attributes(self._live, inode, present)
                raise

    def _rewrite(self, step: Step, pair: Pair) -> None:
        """Writes a version into the live file. If that fails halfway, the file gets its contents back."""
        with self._planned_inode(step, pair, os.O_WRONLY) as file:
            try:
                self._overwrite(self._old, pair.path, file)
            except BaseException:
                self._overwrite(self._saved, pair.path, file)
                raise

    def _overwrite(self, tree: Tree, path: Names, file: int) -> None:
        with tree.open(path) as version:
            os.ftruncate(file, 0)
            self._copy(version, file)
        wanted = Attributes.at(tree, path)
        if not self._user.owns(wanted.uid):
            wanted = wanted._replace(mtime_ns=None)
        set_attributes(self._live, file, wanted)
        os.fsync(file)

    # --- new inodes ---

    def _replace(self, step: Step) -> None:
        """Puts a new inode, with all that the step has below it, in place of the live one, if any."""
        top = step.pairs[0]
        if is_directory(top.live) and top.old is not None:
            self._refuse_quotas(step)
        with self._draft(step.path) as draft:
            made = self._make_all(step.pairs, step.path, draft)
            self._checks.at_last(step)
            if top.old is None:
                self._rename(step.path, draft, RENAME_NOREPLACE)
            elif top.live is None:
                self._rename(draft, step.path, RENAME_NOREPLACE)
            else:
                has_directory = is_directory(top.old) or is_directory(top.live)
                self._rename(draft, step.path, RENAME_EXCHANGE if has_directory else 0)
        self._remember(step, made)

    def _replace_database(self, step: Step) -> None:
        """Replaces a database and its journals.

        No call renames several names at once, and SQLite destroys a database beside a journal of another
        time. So a database that changes is removed first, and returns last.
        """
        changed = [pair for pair in step.pairs if pair.difference is not Difference.NONE]
        made = dict[int, Copy]()
        with ExitStack() as stack:
            drafts = {pair.path: stack.enter_context(self._draft(pair.path)) for pair in changed if pair.old}
            for pair in changed:
                if pair.old is not None:
                    made |= self._make_all([pair], pair.path, drafts[pair.path])
            self._checks.at_last(step)
            with _uninterrupted():
                for pair in changed:
                    if pair.live is not None:
                        self._remove(pair)
                for path, draft in reversed(drafts.items()):
                    self._rename(draft, path, RENAME_NOREPLACE)
        self._remember(step, made)

    def _remember(self, step: Step, made: dict[int, Copy]) -> None:
        self._copies.update(made)
        for pair in step.pairs:
            self._directories.pop(pair.path, None)
            if pair.old is not None and is_directory(pair.old):
                self._directories[pair.path] = made[pair.old.st_ino].ino

    def _refuse_quotas(self, step: Step) -> None:
        """A quota belongs to its directory's inode, and shows only in the limits that statfs(2) reports."""
        directories = [pair.path for pair in step.pairs if is_directory(pair.live)]
        with self._live.directory(step.path[:-1]) as parent:
            for path in directories:
                with self._live.directory(path) as directory:
                    if _has_other_limits(directory, parent):
                        raise Skip(_HAS_QUOTA)

    def _make_all(self, pairs: Sequence[Pair], top: Names, draft: Names) -> dict[int, Copy]:
        """Makes the old side of the pairs, with `draft` for `top`. Returns the copies by old inode."""
        made = dict[int, Copy]()
        directories = list[tuple[Pair, Names]]()
        for pair in pairs:
            if pair.old is None:
                continue
            path = draft + pair.path[len(top) :]
            copy = made.get(pair.old.st_ino)
            if copy is not None:
                copy = copy._replace(path=draft + copy.path[len(top) :])
            with self._parent(path) as parent:
                ino = self._link(pair, copy or self._copies.get(pair.old.st_ino), parent, path[-1])
                ino = ino or self._make(pair, parent, path[-1])
            made[pair.old.st_ino] = Copy(pair.path, ino)
            if is_directory(pair.old):
                self._directories[path] = ino
                directories.append((pair, path))
        # The top comes last, so that nobody else can enter it before.
        for pair, path in reversed(directories):
            with self._directory(path) as directory:
                self._finish(pair, directory)
            self.set_time(Pair(path, pair.old, None))
            del self._directories[path]
        return made

    def _link(self, pair: Pair, copy: Copy | None, parent: int, name: bytes) -> int:
        """Gives a name to the inode that stands for the pair's old one. Returns it, or 0 for want of one."""
        if copy is None:
            return 0
        with self._live.pin(copy.path) as inode:
            if os.fstat(inode).st_ino != copy.ino:
                raise Skip("another hard link to the file changed during the rollback")
            try:
                os.link(path_of(inode), name, dst_dir_fd=parent, follow_symlinks=True)
            except OSError as error:
                if error.errno != errno.EXDEV:
                    raise
                self.unlinked.append(pair.path)
                return 0
        self._checks.relinked.add(copy.ino)
        return copy.ino

    def _make(self, pair: Pair, parent: int, name: bytes) -> int:
        """Copies the pair's old inode, and returns the new number. A directory gets no attributes yet."""
        old = pair.old
        assert old is not None
        if is_file(old):
            with (
                self._old.open(pair.path) as version,
                opened(parent, name, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as file,
            ):
                self._copy(version, file)
                return self._finish(pair, file)
        if is_directory(old):
            self._make_directory(old, parent, name)
        elif stat.S_ISLNK(old.st_mode):
            os.symlink(self._old.target(pair.path), name, dir_fd=parent)
        else:
            rdev = Attributes.at(self._old, pair.path).rdev
            os.mknod(name, stat.S_IFMT(old.st_mode), rdev, dir_fd=parent)
        with opened(parent, name, os.O_PATH) as inode:
            info = os.fstat(inode)
            is_new = info.st_size == 0 if is_directory(info) else info.st_nlink == 1
            if stat.S_IFMT(info.st_mode) != stat.S_IFMT(old.st_mode) or not is_new:
                raise Skip(_REPLACED)
            return info.st_ino if is_directory(old) else self._finish(pair, inode)

    def _make_directory(self, old: Stat, parent: int, name: bytes) -> None:
        """Makes it private, unless a later chmod could clear the set-group-ID bit that it inherits."""
        above = os.fstat(parent)
        is_in_group = not self._user.is_mapped and self._user.can_give(above.st_gid, None)
        inherits_bit = above.st_gid == old.st_gid and above.st_mode & old.st_mode & stat.S_ISGID
        mode = stat.S_IMODE(old.st_mode) if inherits_bit and not is_in_group else 0
        umask = os.umask(0)
        try:
            os.mkdir(name, mode | stat.S_IRWXU, dir_fd=parent)
        finally:
            os.umask(umask)

    def _finish(self, pair: Pair, inode: int) -> int:
        """Gives a copy its attributes, and returns its number."""
        info = os.fstat(inode)
        wanted = self._wanted(pair, info.st_gid)
        try:
            set_attributes(self._live, inode, wanted)
        except (Skip, OSError) as error:
            is_refused = isinstance(error, Skip) or error.errno in (errno.EPERM, errno.EOPNOTSUPP)
            if not (self._user.is_mapped and is_refused):
                raise
            set_attributes(self._live, inode, wanted.without_group(Attributes.of(self._live, inode)))
            self.without_group.add(pair.path)
        return info.st_ino

    def _wanted(self, pair: Pair, given_gid: int) -> Attributes:
        return self._user.nearest(Attributes.at(self._old, pair.path), given_gid)

    def _copy(self, version: int, file: int) -> None:
        end = 0
        for part in data_ranges(version):
            end = part.start
            while end < part.stop:
                count = copy_file_range(version, file, min(_COPY_BYTES, part.stop - end), end, end)
                if not count:
                    raise Skip("the earlier version could not be read to the end")
                end += count
                self._on_bytes(count)
        if end < (size := os.fstat(version).st_size):
            os.ftruncate(file, size)


@contextmanager
def _uninterrupted() -> Iterator[None]:
    """Defers the signals by which users end a command."""
    former = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM, signal.SIGHUP})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, former)


def _has_other_limits(directory: int, parent: int) -> bool:
    # The size of the disk may follow its free space, so two looks at the parent must agree.
    def limits(inode: int) -> tuple[int, int]:
        usage = os.statvfs(inode)
        return usage.f_blocks, usage.f_files

    before = limits(parent)
    return limits(directory) != before == limits(parent)
