"""Workloads in files/: names, permissions and contents; mounts; logs that are rotated."""

import errno
import os
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import trio

from tests.support.model.caches import Dentry
from tests.support.model.daemons import Keeper
from tests.support.model.processes import Host, Process
from tests.support.model.reference import Change, Node, Register, Unfinished, View, names_of
from tests.support.model.workload import CRASH, CUT, DENIALS, RESTART, Undecided, Workload
from tests.support.model.world import shown

USERS = 1000, 1001
AREAS = "files/u", "files/w"
DIRECTORIES = "a", "b", "a/c", "b/c"
FILES = "f", "a/f", "a/g", "b/f", "a/c/f", "b/c/f", "s/f"
# What each area has at first: a directory, a file's owner, or the target of a symbolic link.
FIRST = {
    "a": None,
    "b": None,
    "a/c": None,
    "f": 1000,
    "a/f": 1000,
    "a/g": 1001,
    "b/f": 1001,
    "a/c/f": 1000,
    "s": "a",
}
_CACHED_S = 1.2  # for which stat(2) may lag: a second, and the time that a reply takes
_WRITE = os.O_WRONLY | os.O_CREAT


def first_content(path: str) -> bytes:
    return f"{path};".encode() * 3


def _first_tree() -> Node:
    root = Node(stat.S_IFDIR | 0o755)
    found = {"": root}

    def add(path: str, node: Node) -> None:
        parent, _, name = path.rpartition("/")
        found[parent].entries[name], found[path] = Register(node), node

    add("files", Node(stat.S_IFDIR | 0o755))
    for area in AREAS:
        add(area, Node(stat.S_IFDIR | 0o777))
        for name, what in FIRST.items():
            path = f"{area}/{name}"
            if isinstance(what, int):
                add(path, Node(stat.S_IFREG | 0o666, what, first_content(path)))
            else:
                add(path, Node((stat.S_IFLNK if what else stat.S_IFDIR) | 0o777, 0, what))
    return root


class Names(Workload):
    """In each area one change follows another, each on any host, while all hosts look at the same paths."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.root = _first_tree()
        self.areas = AREAS[: self.random.choice((1, 1, 2))]
        self.working_directories = self.areas
        self.files, self.directories = self.some(FILES)[:4], DIRECTORIES
        self.uids = self.random.choice(((0,), (0, *USERS), USERS))
        self.changes = self.some(self.CHANGES)[:4]
        self.looks = self.some((self._read, self._read, self._stat, self._list, self._open_to_write))
        self.directory_modes = 0o777, 0o755, 0o700, 0o1777
        self.changers = {area: list(self.hosts) for area in AREAS}
        self._spans: dict[str, list[Change]] = {area: [] for area in AREAS}

    async def run(self) -> None:
        async def change_all() -> None:
            async with trio.open_nursery() as nursery:
                for area in self.areas:
                    nursery.start_soon(self._change_area, area)

        await self.beside(change_all, *[self._look_somewhere] * self.random.randint(0, 3))
        await self._read_everything()

    async def _read_everything(self) -> None:
        for area in self.areas:
            for path in self._paths(area, View(self.root, 0, self.world.now()).nodes(area)[0]):
                await self._read(None, 0, path, "cat")

    def _paths(self, path: str, node: Node) -> list[str]:
        if node.kind == stat.S_IFREG:
            return [path]
        children = ((name, node.entries[name].changes[-1].value) for name in names_of(node))
        return [found for name, child in children for found in self._paths(f"{path}/{name}", child)]

    async def _change_area(self, area: str) -> None:
        random = self.random
        await self._warm(area)
        try:
            for _ in range(12 // len(self.areas)):
                self.disturb()
                await random.choice(self.changes)(self, area)
                for _ in range(random.choice((0, 1, 2))):
                    await self._look_somewhere(area)
                if random.random() < 0.3:
                    await self.pause()
                    await self._warm(area, 0.3)
        except Undecided:
            self.world.counts["programs that had to stop"] += 1

    async def _warm(self, area: str, share: float = 0.8, hosts: Sequence[Host] = ()) -> None:
        """Fills the kernels' caches."""
        for host in hosts or self.hosts:
            for name in self.files:
                if self.random.random() < share:
                    await self.random.choice((self._stat, self._stat, self._read))(host, 0, f"{area}/{name}")

    # --- looking ---

    async def _look_somewhere(self, area: str = "", host: Host | None = None) -> None:
        path = f"{area or self.random.choice(self.areas)}/{self.random.choice(self.files)}"
        await self.random.choice(self.looks)(host, self.random.choice(self.uids), path)

    async def _look(
        self,
        host: Host | None,
        uid: int,
        path: str,
        wanted: int,
        program: Callable[[Process], Awaitable[Any]],
        fits: Callable[[Node, Any, float], bool],
        promise: str,
        lag_s: float = 0.0,
    ) -> None:
        """Runs a program that changes nothing. `fits` tells whether a file may have given its result."""
        async with self.process(host, uid) as process:
            start_s = self.world.now()
            try:
                result = await program(process)
            except OSError as failure:
                result = failure
            view = View(self.root, uid, start_s - lag_s)
            nodes = view.nodes(path, wanted)
            self.world.counts["checked calls"] += 1
            if isinstance(result, OSError):
                # The path may have changed twice during the call, or have been closed to its repetition.
                changes = sum(one.ended_s > start_s for one in self._spans[path[:7]])
                if changes > 1 or (changes and errno.EACCES in view.errors):
                    view.errors.add(errno.ESTALE)
                self.check_error(process, result, view.errors, start_s)
            elif not nodes:
                self._unrefused(process, view.errors, path)
            elif not any(fits(node, result, view.start_s) for node in nodes):
                former = set(View(self.root, 0, 0.0).nodes(path)).difference(nodes)
                if not lag_s and any(fits(node, result, view.start_s) for node in former):
                    promise = "a call uses current names"
                expected = [content for node in nodes for content in node.content.since(view.start_s)]
                self.broken(promise, process, f"{path} gave {shown(result)}, and has {shown(expected)}")

    def _unrefused(self, process: Process, errors: set[int], what: str) -> None:
        is_denied = errors <= DENIALS
        promise = "a withdrawn permission holds at once" if is_denied else "a call uses current names"
        self.broken(promise, process, f"{what} should have given {[errno.errorcode[one] for one in errors]}")

    async def _read(self, host: Host | None, uid: int, path: str, way: str = "") -> None:
        way = way or ("late read" if self.random.random() < 0.02 else self.random.choice(self.reads))

        async def program(process: Process) -> bytes | None:
            try:
                return await self.contents(process, path, way)
            except OSError as failure:
                if failure.errno != errno.EFAULT:
                    raise
                return process.mapped + b"SIGBUS"  # it fits only beyond what was closed, beside a write

        def fits(node: Node, data: bytes, start_s: float) -> bool:
            contents = node.content.since(start_s)
            return data in contents or any(
                data.startswith(one.kept) for one in contents if type(one) is Unfinished
            )

        await self._look(host, uid, path, os.R_OK, program, fits, f"an open sees what was closed, by {way}")

    async def _open_to_write(self, host: Host | None, uid: int, path: str) -> None:
        async def program(process: Process) -> None:
            await process.close(await process.open(path, os.O_WRONLY))

        await self._look(host, uid, path, os.W_OK, program, lambda *_: True, "")

    async def _stat(self, host: Host | None, uid: int, path: str) -> None:
        def fits(node: Node, found: Any, start_s: float) -> bool:
            has_size = any(
                type(one) is Unfinished or len(one) == found.size for one in node.content.since(start_s)
            )
            return has_size and stat.S_IMODE(found.mode) in node.mode.since(start_s)

        promise = "stat(2) lags by a second at most"
        await self._look(host, uid, path, 0, lambda process: process.stat(path), fits, promise, _CACHED_S)

    async def _list(self, host: Host | None, uid: int, path: str) -> None:
        path = path.rpartition("/")[0].removesuffix("/s")

        async def program(process: Process) -> list[str]:
            names = await process.getdents(number := await process.open(path))
            await process.close(number)
            return names

        def fits(node: Node, names: list[str], start_s: float) -> bool:
            return all(
                (name in names) in map(bool, node.entries[name].since(start_s))
                for name in {*names, *node.entries}
            )

        await self._look(host, uid, path, os.R_OK, program, fits, "a listing has the current names")

    # --- changing ---

    def _view(self, uid: int | None = None) -> View:
        return View(self.root, self.random.choice(self.uids) if uid is None else uid, self.world.now())

    def _next_host(self, area: str) -> Host:
        """Returns a host for a change; mostly another one than last time."""
        hosts = self.changers[area]
        hosts.append(
            hosts.pop(self.random.randrange(len(hosts) - (len(hosts) > 1 and self.random.random() < 0.6)))
        )
        return hosts[-1]

    def _path(self, area: str, names: Sequence[str], *, exists: bool) -> str:
        """Returns a path that mostly exists, or mostly does not."""
        for _ in range(3):
            path = f"{area}/{self.random.choice(names)}"
            parent, _, node = self._view(0).place(path)
            if parent and bool(node) == exists:
                break
        return path

    async def _change(
        self,
        area: str,
        view: View,
        program: Callable[[Process], Awaitable[Any]],
        *effects: tuple[Register, Any],
        rewritten: tuple[Node, bytes] | None = None,
        kept: bytes = b"",
    ) -> bool:
        """Runs a program, which must fail with one of the view's errors if it has any. Otherwise it has the
        `effects`, and gives a file new content. Returns whether it has succeeded.
        """
        effects += ((rewritten[0].content, Unfinished(kept)),) if rewritten else ()
        async with self.process(self._next_host(area), view.uid) as process:
            start_s = self.world.now()
            changes = [] if view.errors else [register.begin(value, start_s) for register, value in effects]
            self._spans[area] += changes[:1]
            self.world.counts["checked calls"] += 1
            try:
                await program(process)
            except OSError as failure:
                if view.errors and failure.errno == errno.EINVAL:  # the kernel's own, by a cached name
                    return False
                paths = [one for one in process.call[1] if isinstance(one, str)]
                has_existed = paths and View(self.root, 0, start_s - _CACHED_S).nodes(paths[-1])
                if not (failure.errno == errno.EEXIST and has_existed):  # it can lag like stat(2)
                    self.check_error(process, failure, view.errors, start_s)
                if view.errors:
                    return False
                raise Undecided from None
            if view.errors and self._follows_directory(process, start_s):
                self.world.counts["errors that the manual allows"] += 1
                return False
            if view.errors:
                self._unrefused(process, view.errors, process.call[0])
                for register, value in effects:
                    register.begin(value, start_s)
                raise Undecided
            for change in changes:
                change.ended_s = self.world.now()
            if rewritten:
                closed = rewritten[0].content.begin(rewritten[1], self.world.now())
                closed.ended_s = self.world.now()
            return True

    def _follows_directory(self, process: Process, start_s: float) -> bool:
        """Whether a rename has led from the former path of a name to its present one, in one directory."""
        if process.call[0] != "rename":
            return False
        (old, _, name), (new, _, same) = (path.rpartition("/") for path in process.call[1][:2])
        former = View(self.root, 0, start_s - _CACHED_S).nodes(old)
        return name == same and old != new and any(one in former for one in self._view(0).nodes(new))

    async def _write(
        self,
        area: str,
        flags: int,
        content: Callable[[bytes, bytes], bytes],
        program: Callable[[Process, int, bytes], Awaitable[None]] | None = None,
        path: str = "",
        view: View | None = None,
    ) -> bool:
        """Opens a file and writes new data. `content` makes its new content of the old and the data."""
        path = path or self._path(area, self.files, exists=not flags & os.O_EXCL)
        view, data = view or self._view(), self.new_data()
        parent, entry, node = view.place(path)
        effects = []
        if node is not None and flags & os.O_EXCL:
            view.errors.add(errno.EEXIST)
        elif node is not None:
            view.permitted([node], os.W_OK | (os.R_OK if flags & os.O_RDWR else 0))
        elif parent is not None and not flags & os.O_CREAT:
            view.errors.add(errno.ENOENT)
        else:
            view.check_change(parent)
            effects.append((entry, node := Node(stat.S_IFREG | 0o666, view.uid)))

        async def whole(process: Process) -> None:
            number = await process.open(path, flags)
            await (program or self.write_all)(process, number, data)
            await process.close(number)

        rewritten = node and (node, content(node.content.changes[-1].value, data))
        kept = node.content.changes[-1].value if node and flags & os.O_APPEND else b""
        return await self._change(area, view, whole, *effects, rewritten=rewritten, kept=kept)

    async def _replace(self, area: str) -> None:
        await self._write(area, _WRITE | os.O_TRUNC, lambda _, data: data)

    async def _create(self, area: str) -> None:
        await self._write(area, _WRITE | os.O_EXCL, lambda _, data: data)

    async def _append(self, area: str) -> None:
        await self._write(area, _WRITE | os.O_APPEND, bytes.__add__)

    async def _overwrite(self, area: str) -> None:
        async def as_scp(process: Process, number: int, data: bytes) -> None:
            await self.write_all(process, number, data)
            await process.ftruncate(number, len(data))

        await self._write(area, _WRITE, lambda _, data: data, as_scp)

    async def _edit_mapped(self, area: str) -> None:
        async def edit(process: Process, number: int, data: bytes) -> None:
            await process.write_mapped(number, data[: (await process.fstat(number)).size])

        await self._write(area, os.O_RDWR, lambda old, data: data[: len(old)] + old[len(data) :], edit)

    async def _truncate(self, area: str) -> None:
        view, path = self._view(), self._path(area, self.files, exists=True)
        node = next(iter(view.nodes(path, os.W_OK)), None)
        left = node.content.changes[-1].value[: self.random.randrange(40)] if node else b""
        await self._change(
            area, view, lambda one: one.truncate(path, len(left)), rewritten=node and (node, left)
        )

    async def rename(self, area: str, view: View, path: str, new_path: str) -> None:
        parent, entry, node = view.place(path)
        new_parent, new_entry, replaced = view.place(new_path) if parent else (None, Register(), None)
        if new_parent and not node:
            view.errors.add(errno.ENOENT)
        elif new_parent and new_path.startswith(f"{path}/"):
            view.errors.add(errno.EINVAL)
        elif new_parent and node is not replaced:
            view.check_change(parent, node)
            view.check_change(new_parent, replaced)
            if node.kind == stat.S_IFDIR and parent is not new_parent:
                view.permitted([node], os.W_OK)
            if replaced and names_of(replaced):
                view.errors.add(errno.ENOTEMPTY)
        effects = () if node is replaced else ((entry, None), (new_entry, node))
        await self._change(area, view, lambda one: one.rename(path, new_path), *effects)

    async def _rename_file(self, area: str) -> None:
        paths = self._path(area, self.files, exists=True), f"{area}/{self.random.choice(self.files)}"
        if self._view(0).nodes(paths[0]) != self._view(0).nodes(paths[1]):  # else the kernel asks nobody
            await self.rename(area, self._view(), *paths)

    async def _claim(self, area: str) -> None:
        """Two hosts take the same job, so the second must fail."""
        path = self._path(area, self.files, exists=True)
        for _ in range(2):
            await self.rename(area, self._view(), path, f"{path}.done")

    async def _rename_over(self, area: str) -> None:
        path = self._path(area, self.files, exists=True)
        view, new = self._view(), f"{path}.new"
        if await self._write(area, _WRITE | os.O_TRUNC, lambda _, data: data, path=new, view=view):
            await self.rename(area, self._view(view.uid), new, path)

    async def _rename_directory(self, area: str) -> None:
        paths = [self._path(area, self.directories, exists=exists) for exists in (True, False)]
        if paths[0] != paths[1]:
            await self.rename(area, self._view(), *paths)

    async def _replace_directory(self, area: str) -> None:
        """Moves a directory aside, and puts a new one in its place."""
        path = self._path(area, self.directories, exists=True)
        await self.rename(area, self._view(), path, f"{area}/old{len(self._spans[area])}")
        await self._mkdir(area, path)

    async def _make(
        self, area: str, path: str, view: View, node: Node, program: Callable[[Process], Any]
    ) -> bool:
        parent, entry, found = view.place(path)
        view.errors.add(errno.EEXIST) if found else view.check_change(parent)
        return await self._change(area, view, program, (entry, node))

    async def _mkdir(self, area: str, path: str = "") -> None:
        view, path = self._view(), path or self._path(area, self.directories, exists=False)
        await self._make(area, path, view, Node(stat.S_IFDIR | 0o777, view.uid), lambda one: one.mkdir(path))

    async def _switch_link(self, area: str) -> None:
        view, target, new = self._view(), self.random.choice("ab"), f"{area}/s.new"
        node = Node(stat.S_IFLNK | 0o777, view.uid, target)
        if await self._make(area, new, view, node, lambda one: one.symlink(target, new)):
            await self.rename(area, self._view(view.uid), new, f"{area}/s")

    async def _remove(self, area: str) -> None:
        is_directory = self.random.random() < 0.2
        view, path = (
            self._view(),
            self._path(area, self.directories if is_directory else self.files, exists=True),
        )
        parent, entry, node = view.place(path)
        view.check_change(parent, node)
        if parent and (not node or names_of(node)):
            view.errors.add(errno.ENOTEMPTY if node else errno.ENOENT)
        await self._change(
            area, view, lambda one: (one.rmdir if is_directory else one.unlink)(path), (entry, None)
        )

    async def _change_rights(self, area: str) -> None:
        """Root does it by descriptor, since chmod(2) may use a name that is a second old."""
        random, view = self.random, self._view(0)
        path = self._path(area, self.files, exists=True)
        if random.random() < 0.65:
            path = path.rpartition("/")[0].removesuffix("/s")
        if (node := next(iter(view.nodes(path)), None)) is None:
            return
        modes = self.directory_modes if node.kind == stat.S_IFDIR else (0o666, 0o644, 0o600)
        is_mode = random.random() < 0.75
        register, values = (node.mode, modes) if is_mode else (node.owner, (0, *USERS))
        value = random.choice([one for one in values if one != register.changes[-1].value])

        async def program(process: Process) -> None:
            number = await process.open(path)
            await (process.fchmod if is_mode else process.fchown)(number, value)
            await process.close(number)

        await self._change(area, view, program, (register, value))

    CHANGES = (
        *(_replace, _create, _append, _overwrite, _edit_mapped, _truncate),
        *(
            _rename_file,
            _claim,
            _rename_over,
            _rename_directory,
            _replace_directory,
            _mkdir,
            _switch_link,
            _remove,
        ),
        _change_rights,
    )


class Contents(Names):
    """The same, mostly with changes of one or two files in place."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.files, self.looks = self.files[:2], [self._read]
        self.changes = [*self.some(self.CHANGES[:6]), self.random.choice(self.CHANGES)]


class Permissions(Names):
    """The same, with users who act on one file right after a change of their rights."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.areas, self.files, self.uids = AREAS[:1], self.files[:1], USERS
        self.directory_modes = 0o777, self.random.choice((0o755, 0o700, 0o700, 0o1777, 0o1777))
        self._acts = [self.random.choice((Names._remove, Names._rename_over)), *self.some(self.CHANGES)[:1]]
        self.changes = [Permissions._change_and_act]

    async def _change_and_act(self, area: str) -> None:
        if not self._view(0).nodes(path := f"{area}/{self.files[0]}"):
            await self._write(area, _WRITE, lambda _, data: data, path=path)
        await self._warm(area, 0.5)
        await self._change_rights(area)
        if self.random.random() < 0.5:
            await self.random.choice(self._acts)(self, area)
            return
        async with trio.open_nursery() as nursery:
            for host in self.changers[area][:-1]:
                nursery.start_soon(self._read, host, self.random.choice(USERS), path)


class Directories(Names):
    """The same, with directories that move in both areas at once."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.areas, self.files = AREAS, ["a/c/f", "b/c/f", *self.files[:1]]
        self.directories = self.random.choice((DIRECTORIES, DIRECTORIES[2:]))
        self.changes = [Names._rename_directory] * 2 + self.some(
            (Names._rename_file, Names._replace_directory, Names._mkdir)
        )


class Absences(Names):
    """The same, while one host is away and so gets no notices."""

    async def run(self) -> None:
        self.areas, self.directories, self.uids = AREAS, DIRECTORIES[2:], self.uids[:1]
        with suppress(Undecided):
            for _ in range(2):
                keeper = self.random.choice([*self.cluster.clients * 3, *self.cluster.keepers])
                others = [host for host in self.hosts if host is not keeper.host]
                self.changers = dict(zip(AREAS, (others, [keeper.host]), strict=True))
                await self.random.choice((self._miss_files, self._miss_move))(keeper, *AREAS)
        await self._read_everything()

    @asynccontextmanager
    async def _away(self, keeper: Keeper, pause_s: float) -> AsyncIterator[None]:
        fault = self.random.choice((RESTART, CRASH, CRASH) if keeper.node_id else (RESTART, CRASH, CUT, CUT))
        is_back = trio.Event()

        async def come_back() -> None:
            await self.inject(fault, keeper, pause_s)
            is_back.set()

        self.faults.start_soon(come_back)
        await trio.sleep(0.015)
        yield
        await is_back.wait()

    async def _miss_files(self, keeper: Keeper, area: str, _: str) -> None:
        """Programs of the absent host wait, with names that its kernel had cached."""
        random, look = self.random, partial(self._look_somewhere, area, keeper.host)
        self.files = [random.choice(FILES[:4])]
        await self._warm(area, 1.0, [keeper.host])
        if random.random() < 0.8:  # so that the kernel has the name without the attributes
            await self._append(area)
            await trio.sleep(self.world.plan.network_s + self.world.plan.notifier_s)
        async with self._away(keeper, random.choice((0.05, 0.5, 3.5, 3.5))):
            for _ in range(random.randint(1, 2)):
                self.faults.start_soon(look)
            for _ in range(random.randint(1, 2)):
                await random.choice((Names._rename_over, Names._rename_over, self.changes[0]))(self, area)
        for _ in range(3):
            await look()

    async def _miss_move(self, keeper: Keeper, area: str, own: str) -> None:
        """The host finds a directory under its new name, while it is busy with renames of its own."""
        self.files = ["a/c/f", "b/c/f"]
        await self._warm(area, 1.0, [keeper.host])
        async with self._away(keeper, self.random.choice((0.05, 0.3))):
            await self._rename_directory(area)
        await self._warm(own, 1.0, [keeper.host])
        for name in self.random.sample(self.files, 2):
            self.faults.start_soon(self._soon, partial(self._read, keeper.host, 0, f"{area}/{name}"))
        for _ in range(6):
            await self._rename_directory(own)

    async def _soon(self, work: Callable[[], Awaitable[None]]) -> None:
        await trio.sleep(self.random.random() * self.world.delay(3 * self.world.plan.network_s))
        await work()


class Mounts(Absences):
    """One host renames a directory with a mount inside, just when its name expires and others walk it."""

    async def run(self) -> None:
        random, area = self.random, AREAS[0]
        host, paths = random.choice(self.hosts), [f"{area}/a", f"{area}/{random.choice(('d', 'b/d'))}"]
        self.changers[area] = [host]
        async with self.process(host) as process:
            mountpoint, start_s = await process.mount(f"{area}/a/c"), self.world.now()
        with suppress(Undecided):
            for _ in range(4):
                expires_s = min(mountpoint.parent.expires_s, trio.current_time() + 1)
                await trio.sleep_until(expires_s - self.world.delay(self.world.plan.network_s))
                self.disturb()
                for path in random.choices(paths, (3, 1), k=random.randint(1, 3)):
                    self.faults.start_soon(self._soon, partial(self._stat, host, 0, f"{path}/f"))
                await self.rename(area, self._view(0), *paths)
                await self._stat(host, 0, f"{paths[1]}/f")
                paths.reverse()
            await self._rename_slowly(host, mountpoint.parent, paths)
        if not (mountpoint.is_mountpoint or host.is_disrupted(start_s)):
            self.broken("a local rename keeps the mounts inside", process, "the mount is detached")

    async def _rename_slowly(self, host: Host, directory: Dentry, paths: list[str]) -> None:
        """The name is valid when the RENAME arrives, and expires while that waits for its commit."""

        async def stall() -> None:
            await trio.sleep_until(min(directory.expires_s, trio.current_time() + 1))
            self.faults.start_soon(self._stat, host, 0, f"{paths[0]}/f")
            await trio.sleep(0.3)

        self.world.stall = stall
        await self.rename(AREAS[0], self._view(0), *paths)
        self.world.stall = None


class Logs(Workload):
    """All hosts append lines to one file, which is renamed away now and then."""

    _PATH = f"{AREAS[0]}/a/log"

    async def run(self) -> None:
        self._lines: dict[
            bytes, tuple[Process, float, bool]
        ] = {}  # with the start, and whether it was written
        self._rotations: list[Change] = []
        await self.beside(self._rotate, *[self._append] * self.random.randint(1, 4))
        found: dict[bytes, list[Change]] = {}
        async with self.process() as process:
            for rotation in (*self._rotations, Change(self._PATH)):
                with suppress(FileNotFoundError):
                    for line in (await self.contents(process, rotation.value)).split(b";"):
                        found.setdefault(line + b";", []).append(rotation)
        for line, (process, start_s, is_written) in self._lines.items():
            places = found.get(line, [])
            self.world.counts["checked calls"] += 1
            if not is_written <= len(places) <= 1:
                self.broken(
                    "each append is there once", process, f"{shown(line)} is there {len(places)} times"
                )
            elif places and places[0].ended_s < start_s:
                self.broken(
                    "no append goes to a replaced file", process, f"{shown(line)} is in {places[0].value}"
                )

    async def _rotate(self) -> None:
        for number in range(4):
            for _ in range(self.random.randint(1, 4)):
                await self._append()
            self.disturb()
            async with self.process() as process:
                self._rotations.append(rotation := Change(f"{self._PATH}.{number}", self.world.now()))
                try:
                    await process.rename(self._PATH, rotation.value)
                    rotation.ended_s = self.world.now()
                except OSError as failure:
                    self.check_error(
                        process, failure, [errno.ENOENT] * process.host.is_disrupted(0), rotation.begun_s
                    )
            async with trio.open_nursery() as nursery:
                for _ in range(self.random.randint(0, 3)):
                    nursery.start_soon(self._append)
            await self.pause()

    async def _append(self) -> None:
        line = self.new_data().partition(b";")[0] + b";"
        async with self.process() as process:
            self._lines[line] = process, (start_s := self.world.now()), False
            try:
                await process.write(number := await process.open(self._PATH, _WRITE | os.O_APPEND), line)
                await process.close(number)
                self._lines[line] = process, start_s, True
            except OSError as failure:
                is_raced = any(
                    one.ended_s > start_s for one in self._rotations
                )  # and the file was made again
                self.check_error(process, failure, [errno.ESTALE] * is_raced, start_s)
