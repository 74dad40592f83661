"""A member trusts nothing that a client sends. The clients here have no kernel, and send what none would.

All tests share one real node, or with ASPEN_TEST_NODES=3 a follower of three, whose calls suspend. After each
test its log has no complaint, and no client was sent the content or the name of a canary outside its export.
"""

import fcntl
import itertools
import json
import os
import random
import stat
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgpack
import pytest

from aspenfs import errors
from aspenfs.cluster.peers import frames
from aspenfs.cluster.peers.frames import PeerFrameType
from aspenfs.features.client_mounts.core import credentials, protocol
from aspenfs.features.client_mounts.core.protocol import Notice, Reference
from aspenfs.features.client_mounts.service.member.client_cache import INODES_MAX, REMOVED_BYTES_MAX
from aspenfs.features.client_mounts.service.member.session import LARGE_SECRETS_MAX, LOCKS_MAX
from aspenfs.limits import FILE_BYTES_MAX, MIB, WAL_FRAME_BYTES_MAX
from aspenfs.vfs import acl
from aspenfs.vfs.locks.table import END_MAX
from aspenfs.vfs.permissions import O_EXEC
from tests.support.mount import forking
from tests.support.mount.bare_client import Answer, BareClient, Disconnected, frame, running_loop, top
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork
from tests.support.mount.smart_http import Server
from tests.support.sizes import sized
from tests.support.waiting import DEADLINE_S, wait_for

USER, OTHER = 1000, 2000
CANARY = "canary-5f1c"
TREES = ("files", "kv", "secrets/secret")
STORED = TREES[:2]
FLOCK = (1, True, True, 0, END_MAX, 7)
_numbers = itertools.count()


class World:
    """The directories of one test in each tree: `rw` and `ro` are exported, `out` and `rwx` never."""

    def __init__(self, server: Server, address: str, loop: Any) -> None:
        self.server, self.node, self._address, self._loop = server, server.mount, address, loop
        self.name, self.clients = f"t{next(_numbers)}", list[BareClient]()
        for tree, part in itertools.product(STORED, ("rw", "ro", "out", "rwx")):
            self.mkdir(tree, part)
            self.put(
                tree, f"{part}/{'f' if part in ('rw', 'ro') else CANARY}", part in ("rw", "ro") or CANARY
            )
        for tree, part in itertools.product(STORED, ("rw", "ro")):
            self.mkdir(tree, f"{part}/d")
            self.at(tree, f"{part}/l").symlink_to("../out")
        for part in ("rw/f", "rw/d/f", "ro/f", "ro/d/f"):
            self.put_secret(part, "inside")
        self.put_secret(f"rwx/{CANARY}", CANARY)
        self._outside = self.outside()
        self.credentials = self.export(self.name)

    def path(self, tree: str, part: str = "rw") -> str:
        return f"{tree}/{self.name}/{part}"

    def at(self, tree: str, part: str) -> Path:
        return self.node.mountpoint / self.path(tree, part)

    def mkdir(self, tree: str, part: str, mode: int = 0o755, uid: int = USER, gid: int = USER) -> None:
        self.at(tree, part).mkdir(parents=True)
        os.chown(self.at(tree, part), uid, gid)
        self.at(tree, part).chmod(mode)

    def put(
        self, tree: str, part: str, text: Any = True, mode: int = 0o644, uid: int = USER, gid: int = USER
    ) -> None:
        self.at(tree, part).write_text("inside" if text is True else text)
        os.chown(self.at(tree, part), uid, gid)
        self.at(tree, part).chmod(mode)

    def put_secret(self, part: str, text: str) -> None:
        self.server.write(f"secret/data/{self.name}/{part}", data={"value": text})

    def state(self, *parts: str) -> dict[Path, Any]:
        """Returns all that is below these directories in the three trees."""
        found = {}
        for directory in (self.at(tree, part) for tree in TREES for part in parts):
            for path in (directory, *directory.rglob("*")) if directory.exists() else ():
                attr = path.lstat()
                found[path] = attr.st_mode, attr.st_uid, attr.st_gid, attr.st_nlink
                if stat.S_ISREG(attr.st_mode):
                    found[path] += path.read_bytes(), attr.st_mtime_ns, os.listxattr(path)
        return found

    def outside(self) -> dict[Path, Any]:
        return self.state("out", "rwx")

    def changed_outside(self) -> None:
        """Records that the test itself has changed something there."""
        self._outside = self.outside()

    def export(self, name: str, *paths: str, user: int = USER, **more: Any) -> Any:
        paths = paths or tuple(self.path(tree, part) for tree in TREES for part in ("rw", "ro"))
        given = [[path.removesuffix(":ro").encode(), not path.endswith("ro")] for path in paths]
        settings = {"client": f"{name}-{next(_numbers)}", "ttl_s": 3600, **more}
        made = self.server.call("export.create", name=name, paths=given, user=[user, user], **settings)
        return made.get("credentials") and credentials.decode(made["credentials"].encode())

    def add_client(self, ttl_s: int = 3600) -> credentials.ClientCredentials:
        made = self.server.call("client.add", name=self.name, client=f"c{next(_numbers)}", ttl_s=ttl_s)
        return credentials.decode(made["credentials"].encode())

    def token(self, *policies: str, **more: Any) -> credentials.ClientCredentials:
        """Returns credentials with a token that was not made for a client."""
        made = self.server.write("auth/token/create-orphan", policies=list(policies), **more)
        return self.credentials._replace(token=made["auth"]["client_token"])

    def connect(self, shown: credentials.ClientCredentials | None = None, **more: Any) -> BareClient:
        self.clients.append(BareClient(self._loop, self._address, shown or self.credentials, **more))
        return self.clients[-1]

    def sessions(self) -> int:
        return self.node.figure("clients_sessions")

    def resident_mib(self) -> int:
        return (
            int(Path(f"/proc/{self.node.pid}/statm").read_text().split()[1])
            * os.sysconf("SC_PAGESIZE")
            // MIB
        )

    def close(self) -> None:
        for client in self.clients:
            client.close()
        for session in self.server.call("client.list")["sessions"]:
            self.server.call("client.evict", name=session["id"])
        assert wait_for(lambda: not self.sessions(), DEADLINE_S), "a session has not ended"
        assert not any(CANARY.encode() in client.received for client in self.clients)
        assert self.outside() == self._outside


@pytest.fixture(scope="module")
def shared() -> Iterator[tuple[Cluster, Server, Any]]:
    nodes = int(os.environ.get("ASPEN_TEST_NODES") or 1)
    with Cluster(nodes, network=ProxyNetwork(nodes), options="acl") as cluster, running_loop() as loop:
        for node in cluster:
            node.extra[forking.SEGMENT_BYTES] = str(2 * WAL_FRAME_BYTES_MAX)  # it starts sooner
        server = Server(cluster[nodes])
        cluster[nodes].options = f"{server.options},acl"
        open_secrets(cluster.start())
        yield cluster, server, loop


@pytest.fixture
def world(shared: tuple[Cluster, Server, Any]) -> Iterator[World]:
    cluster, server, loop = shared
    cluster.extend()
    server.mount.new_log()
    world = World(server, cluster.network.listen(len(cluster)), loop)
    yield world
    world.close()
    cluster.rest()
    server.mount.assert_healthy()


@pytest.fixture
def client(world: World) -> BareClient:
    return world.connect()


DRAFT = b"draft", True, None, None, None, False


def change(**fields: int) -> tuple[int | None, ...]:
    return tuple(map(fields.get, ("mode", "uid", "gid", "size", "atime", "mtime", "ctime")))


def directory_changes(inode: Reference) -> list[tuple[Any, ...]]:
    return [
        ("mknod", inode, b"new", stat.S_IFREG | 0o644),
        ("mkdir", inode, b"new", 0o755),
        ("symlink", inode, b"new", b"f"),
        ("unlink", inode, b"f"),
        ("rmdir", inode, b"d"),
        ("rename", inode, b"f", inode, b"new", 0),
        ("create", inode, b"new", 900, 0o644, os.O_RDWR),
        ("create", inode, b"f", 900, 0o644, os.O_RDONLY | os.O_TRUNC),
        ("create", inode, None, 900, 0o644, os.O_RDWR),
    ]


def directory_calls(inode: Reference) -> list[tuple[Any, ...]]:
    reads = [("lookup", inode, b"f"), ("lookup_all", inode, [b"f"]), ("listing", inode, None, None)]
    return reads + directory_changes(inode)


def content_changes(inode: Reference) -> list[tuple[Any, ...]]:
    modes = os.O_WRONLY, os.O_RDWR, os.O_ACCMODE
    return [
        ("setattr", inode, change(size=1)),
        ("open", inode, 900, os.O_RDONLY | os.O_TRUNC, True),
        *(("open", inode, 900, flags, True) for flags in modes),
        *(("reopen", inode, 901, flags) for flags in modes),
    ]


def inode_changes(inode: Reference) -> list[tuple[Any, ...]]:
    return [
        *content_changes(inode),
        ("setattr", inode, change(mode=0o600)),
        ("setattr", inode, change(mtime=1)),
        ("setxattr", inode, b"user.a", b"1"),
        ("removexattr", inode, b"user.a"),
    ]


def all_calls(inode: Reference, directory: Reference) -> list[tuple[Any, ...]]:
    """Returns every call that names an inode, with `inode` in each place. `directory` is a valid one."""
    return [
        *directory_calls(inode),
        *inode_changes(inode),
        *((name, inode) for name in ("getattr", "readlink", "statfs", "listxattr")),
        ("getxattr", inode, b"user.a"),
        ("open", inode, 900, os.O_RDONLY, True),
        ("reopen", inode, 901, os.O_RDONLY),
        ("restore_draft", inode, 901, os.O_WRONLY, DRAFT),
        ("link", inode, directory, b"new"),
        ("link", directory, inode, b"new"),
        ("rename", inode, b"f", directory, b"new", 0),
        ("rename", directory, b"f", inode, b"new", 0),
    ]


def by_ticket(inode: Reference) -> Reference:
    return 0, inode[1]


def lock(start: int, end: int, owner: int = 1, *, is_exclusive: bool = True) -> tuple[Any, ...]:
    return owner, False, is_exclusive, start, end, 7


def is_locked(path: Path) -> bool:
    with path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


# --- tickets and the boundary ---


def test_forged_and_foreign_tickets_and_guessed_numbers_reach_nothing(
    world: World, client: BareClient
) -> None:
    assert {call[0] for call in all_calls((0, b""), (0, b""))} == set(list(protocol.CALLS)[:22])
    other = world.connect(
        world.export("other", *(world.path(tree) for tree in TREES), world.path("files", "out"))
    )
    before = world.state("rw", "ro")
    for tree in TREES:
        rw, ro = world.path(tree), world.path(tree, "ro")
        ticket, directory = client.find(rw, "d")[1], client.find(rw)
        description, foreign = ticket[20:], other.find(rw, "f")
        outside = world.at(tree, "rwx").stat().st_ino.to_bytes(8, "big")[2:]
        forged = [
            b"",
            ticket[:20],
            ticket[:-1],
            ticket + b"/",
            ticket[:4] + bytes(16) + description,
            ticket[:20] + (outside if tree == "files" else description.replace(b"rw/d", b"rwx")),
            ticket[:4] + client.find(ro, "d")[1][4:],  # of a read-only path, for a writable one
            foreign[1],
            top(world.path(tree, "rwx"))[1],
            top(tree)[1],
        ]
        guessed = {TREES.index(tree) << 48 | 1, other.find(world.path("files", "out"))[0], 3 << 48 | 1}
        guessed |= {foreign[0]} if tree in STORED else set()
        for inode in [(0, one) for one in forged] + [(number, b"") for number in guessed]:
            assert set(client.verdicts(all_calls(inode, directory))) == {"Stale"}, (tree, inode)
        assert world.connect().verdict("getattr", (0, ticket)) == "ok"
    assert world.state("rw", "ro") == before


def test_tickets_end_with_their_key_their_path_and_their_export(world: World, client: BareClient) -> None:
    old = [by_ticket(client.find(world.path(tree), name)) for tree in TREES for name in ("f", "d")]
    client.close()
    for tree in STORED:
        world.at(tree, "rw/f").unlink()
        world.put(tree, "rw/f", "another")
    file, key = world.connect().outcomes(("open", inode, 1, 0, True) for inode in old[:4:2])
    assert isinstance(file, errors.Stale) or file.result[3] == b"inside"  # a cluster keeps it for a while
    assert isinstance(key, errors.Stale)

    world.export(world.name, *(world.path(tree, "rw/d") for tree in TREES), replace=True)
    assert set(world.connect().verdicts(("getattr", inode) for inode in old)) == {"Stale"}

    world.server.call("export.delete", name=world.name)
    again = world.connect(world.export(world.name))
    assert set(again.verdicts(("getattr", inode) for inode in old)) == {"Stale"}
    with pytest.raises(errors.AccessDenied):
        world.connect()


@pytest.mark.parametrize("tree", STORED)
def test_a_directory_that_is_moved_out_is_out_of_reach(world: World, client: BareClient, tree: str) -> None:
    world.mkdir(tree, "rw/d/d")
    world.put(tree, "rw/d/f")
    rw, moved, below, file = (client.find(world.path(tree), name) for name in ("", "d", "d/d", "d/f"))
    world.at(tree, "rw/d").rename(world.at(tree, "out/d"))
    world.put(tree, f"out/d/{CANARY}", CANARY)
    world.at(tree, "out/d/f").rename(world.at(tree, f"out/d/{CANARY}-2"))
    world.changed_outside()

    for inode in (moved, below):
        assert not {"ok"} & set(client.verdicts(all_calls(inode, rw)))
        assert not {"ok"} & set(world.connect().verdicts(all_calls(by_ticket(inode), by_ticket(rw))))
    for guess in (f"{CANARY}-2".encode(), b"wrong"):
        with pytest.raises(errors.Stale) as refusal:
            client.call("listing", rw, None, None, path=[(file[0], b"x", rw[0]), (moved[0], guess, file[0])])
        assert 1 in refusal.value.steps


def test_a_key_that_is_moved_out_stays_out_of_reach_when_it_is_removed(
    world: World, client: BareClient
) -> None:
    world.put("kv", "rw/g")
    rw, known, opened = (client.find(world.path("kv"), name) for name in ("", "f", "g"))
    handle = client.open(opened)
    world.at("kv", "rw/f").rename(world.at("kv", "out/f"))
    world.at("kv", "rw/g").rename(world.at("kv", f"out/{CANARY}-2"))
    world.at("kv", "out/f").write_text(CANARY)
    assert not {"ok"} & set(client.verdicts(all_calls(known, rw)))
    world.at("kv", "out/f").unlink()
    world.changed_outside()
    assert not {"ok"} & set(client.verdicts(all_calls(known, rw)))

    assert client.verdict("open", opened, 900, os.O_RDWR, False) == "Stale"
    again = world.connect(id_=client.id)
    assert again.call("reopen", by_ticket(opened), handle, 0).result == (opened[0], b"")
    assert again.call("read", handle, 0, 100).result == b"inside"


@pytest.mark.parametrize("tree", STORED)
def test_an_exported_path_follows_no_symbolic_link(world: World, client: BareClient, tree: str) -> None:
    rw, link = client.find(world.path(tree)), client.find(world.path(tree), "l")
    assert set(client.verdicts(directory_calls(link))) == {"NotADirectory"}
    with pytest.raises(errors.NotFound):
        world.export("linked", world.path(tree, "rw/l"))

    world.at(tree, "rw").rename(world.at(tree, "away"))
    world.at(tree, "rw").symlink_to("out")
    for inode in (rw, top(world.path(tree))):
        assert not {"ok"} & set(client.verdicts(all_calls(inode, inode)))


def test_nothing_changes_below_a_read_only_path(world: World, client: BareClient) -> None:
    before = world.state("rw", "ro")
    for tree in TREES:
        rw, ro = client.find(world.path(tree)), client.find(world.path(tree, "ro"))
        file, own = client.find(world.path(tree, "ro"), "f"), client.find(world.path(tree), "f")
        calls = [*directory_changes(ro), *inode_changes(ro), *inode_changes(file)]
        calls += [("link", own, ro, b"new"), ("rename", ro, b"f", rw, b"new", 0)]
        assert set(client.verdicts(calls)) == {"ReadOnly"}
        crossing = [("link", file, rw, b"new"), *(("rename", rw, b"f", ro, b"f", flags) for flags in (0, 2))]
        assert set(client.verdicts(crossing)) == {"CrossTree"}
    assert world.state("rw", "ro") == before


# --- what a kernel checks ---


@pytest.mark.needs("devices")
def test_each_call_checks_the_type_of_its_inode_and_the_mode_of_its_handle(
    world: World, client: BareClient
) -> None:
    os.mkfifo(world.at("files", "rw/pipe"))
    os.mknod(world.at("files", "rw/device"), stat.S_IFCHR | 0o666, os.makedev(1, 3))
    before = world.state("rw")
    for tree in TREES:
        rw, file, directory = (client.find(world.path(tree), name) for name in ("", "f", "d"))
        names = {"files": ("l", "pipe", "device"), "kv": ("l",)}.get(tree, ())
        special = [client.find(world.path(tree), name) for name in names]
        for inode in (file, *special):
            calls = [
                *directory_calls(inode),
                ("link", file, inode, b"new"),
                ("rename", rw, b"f", inode, b"new", 0),
            ]
            assert set(client.verdicts(calls)) == {"NotADirectory"}
        for inode in (directory, *special):
            calls = [*content_changes(inode), ("open", inode, 900, 0, True)]
            if tree == TREES[2]:  # there `reopen` gives only a handle for locks, which has no content
                calls = [call for call in calls if call[0] != "reopen"]
            assert not {"ok"} & set(client.verdicts(calls))
        assert set(client.verdicts([("readlink", file), ("readlink", directory)])) == {"InvalidArgument"}
        mismatches = [
            ("link", directory, rw, b"new"),
            ("rmdir", rw, b"f"),
            ("unlink", rw, b"d"),
            ("create", rw, b"d", 900, 0o644, os.O_RDWR),
            ("rename", rw, b"f", rw, b"d", 0),
            ("rename", rw, b"d", rw, b"f", 0),
            *(("rename", rw, b"d", directory, b"f", flags) for flags in (0, 2)),
            *(("setxattr", inode, b"user.a", b"1") for inode in special),
        ]
        assert "ok" not in client.verdicts(mismatches), tree
        client.call("rename", rw, b"f", rw, b"f", 0)

        reader, writer, neither = (client.open(file, flags) for flags in (0, os.O_WRONLY, os.O_ACCMODE))
        calls = [("read", handle, 0, 1) for handle in (writer, neither, 999)]
        calls += [("load", handle) for handle in (writer, neither, 999)]
        calls += [("copy", handle, 0, writer, 9, 1) for handle in (writer, neither, 999)]
        for handle in (reader, neither, 999):
            calls += [(name, handle, 0, b"x", False) for name in ("write", "write_behind")]
            calls += [("check_write", handle), ("resize_draft", handle, 0)]
            calls += [("setattr_behind", handle, (None,) * 7)]
            calls += [("store", handle, 0, (), (None,) * 7, None), ("check_attributes", handle, (None,) * 7)]
            calls += [("allocate", handle, 0, 0, 99), ("copy", reader, 0, handle, 9, 1)]
        calls += [
            ("flush", 999),
            ("fsync", 999, True),
            ("seek", 999, 0, os.SEEK_DATA),
            ("close_locks", 999, 1),
        ]
        calls += [(name, 999, FLOCK) for name in ("lock", "wait_for_lock", "unlock", "test_lock")]
        if tree in STORED:
            calls += [("lock", reader, lock(0, 0)), ("lock", writer, lock(0, 0, is_exclusive=False))]
        assert set(client.verdicts(calls, at_once=8)) == {"BadHandle"}
        assert set(world.connect().verdicts([("read", reader, 0, 1), ("flush", writer)])) == {"BadHandle"}
    assert world.state("rw") == before


@pytest.mark.parametrize("tree", STORED)
def test_modes_and_sticky_bits_bind_the_user_of_the_export(
    world: World, client: BareClient, tree: str
) -> None:
    for name, mode in (("closed", 0o770), ("listed", 0o774), ("passed", 0o771), ("sticky", 0o1777)):
        world.mkdir(tree, f"rw/{name}", mode, OTHER, OTHER)
        world.put(tree, f"rw/{name}/f", True, 0o666, OTHER, OTHER)
    world.put(tree, "rw/private", CANARY, 0o660, OTHER, OTHER)
    world.put(tree, "rw/not-group", CANARY, 0o606, OTHER, USER)
    world.put(tree, "rw/readable", True, 0o640, OTHER, USER)
    world.put(tree, "ro/own", CANARY, 0o200)
    before = world.state("rw")

    def find(name: str) -> Reference:
        return client.find(world.path(tree), name)

    rw, sticky, readable = find(""), find("sticky"), find("readable")
    denied = directory_calls(find("closed")) + directory_changes(find("passed")) + content_changes(readable)
    denied += [("lookup", find("listed"), b"f"), ("lookup_all", find("listed"), [b"f"])]
    denied += [("listing", find("passed"), None, None), ("rename", rw, b"f", find("passed"), b"new", 0)]
    denied += [("rename", rw, b"passed", find("d"), b"new", 0), ("rename", find("d"), b"x", rw, b"passed", 2)]
    denied += [("setxattr", readable, b"user.a", b"1"), ("setattr", readable, change())]
    for inode in (find("private"), find("not-group"), client.find(world.path(tree, "ro"), "own")):
        denied += [("open", inode, 900, 0, True), ("getxattr", inode, b"user.a")]
    assert set(client.verdicts(denied)) == {"AccessDenied"}
    assert client.call("listing", find("listed"), None, None).result[1::2] == ((b"f",), None)
    assert client.content(find("passed/f")) == client.content(readable) == b"inside"

    forbidden = [("unlink", sticky, b"f"), ("rename", sticky, b"f", rw, b"new", 0)]
    forbidden += [("rename", rw, b"f", sticky, b"f", 0), ("setxattr", sticky, b"user.a", b"1")]
    forbidden += [("setattr", find("sticky/f"), one) for one in (change(mode=0o600), change(mtime=1))]
    forbidden += [("link", readable, rw, b"new")]
    assert set(client.verdicts(forbidden)) == {"NotPermitted"}
    assert client.verdict("create", rw, b"private", 900, 0o644, os.O_RDWR | os.O_TRUNC) == "Stale"
    assert world.state("rw") == before


def test_access_control_lists_bind_the_user_of_the_export(world: World, client: BareClient) -> None:
    cases = {  # the entry, the mask and the others: what may be opened
        (acl.USER, 6, 6, 0): ["ok", "ok"],
        (acl.USER, 6, 4, 6): ["ok", "AccessDenied"],
        (acl.USER, 0, 6, 6): ["AccessDenied", "AccessDenied"],
        (acl.GROUP, 4, 6, 6): ["ok", "AccessDenied"],
        (acl.GROUP, 6, 2, 6): ["AccessDenied", "ok"],
    }
    for index, ((tag, bits, mask, others), expected) in enumerate(cases.items()):
        world.put("files", f"rw/{index}", True, 0o600, OTHER, OTHER)
        entries = [(acl.USER_OBJ, 6), (tag, bits), (acl.GROUP_OBJ, 0), (acl.MASK, mask), (acl.OTHER, others)]
        packed = b"\2\0\0\0" + b"".join(
            bytes([kind, 0, granted, 0]) + (USER if kind == tag else 2**32 - 1).to_bytes(4, "little")
            for kind, granted in sorted(entries)
        )
        os.setxattr(world.at("files", f"rw/{index}"), acl.ACCESS, packed)
        inode = client.find(world.path("files"), str(index))
        assert client.verdicts(("open", inode, 900, flags, False) for flags in (0, os.O_WRONLY)) == expected


@pytest.mark.parametrize("user", [USER, 0])
def test_a_client_makes_nothing_privileged(world: World, user: int) -> None:
    client = world.connect(world.export(f"as-{user}", world.path("files"), user=user))
    os.setxattr(world.at("files", "rw/f"), "trusted.a", CANARY.encode())
    os.setxattr(world.at("files", "rw/f"), f"security.{CANARY}", b"1")
    rw, file = client.find(world.path("files")), client.find(world.path("files"), "f")
    calls = [
        ("mknod", rw, b"new", kind | 0o666)
        for kind in (stat.S_IFCHR, stat.S_IFBLK, stat.S_IFDIR, stat.S_IFLNK)
    ]
    calls += [("rename", rw, b"f", rw, b"new", flags) for flags in (4, 5)]
    calls += [("setattr", file, change(uid=OTHER)), ("setattr", file, change(gid=OTHER))]
    for mode in (0o4755, 0o2755):
        calls += [("mknod", rw, b"new", stat.S_IFREG | mode), ("setattr", file, change(mode=mode))]
        calls += [("create", rw, name, 900, mode, os.O_RDWR) for name in (b"new", None)]
    for name in (b"trusted.a", b"security.capability", acl.ACCESS, acl.DEFAULT):
        calls += [("setxattr", file, name, b"1"), ("removexattr", file, name)]
    assert set(client.verdicts(calls)) == {"NotPermitted"}
    assert client.verdict("getxattr", file, b"trusted.a") == "NoAttribute"
    assert client.call("listxattr", file).result == ()

    source = client.open(file)
    changes: list[Callable[[Reference], tuple[Any, ...]]] = [
        lambda inode: ("write", client.open(inode, os.O_WRONLY), 0, b"x", False),
        lambda inode: ("allocate", client.open(inode, os.O_WRONLY), 0, 0, 99),
        lambda inode: ("copy", source, 0, client.open(inode, os.O_WRONLY), 0, 3),
        lambda inode: ("setattr", inode, change(size=2)),
        lambda inode: ("setattr", inode, change(gid=user)),
        lambda inode: ("setattr", inode, change(mode=0o6755)),  # a write could come first
    ]
    for index, call in enumerate(changes):
        world.put("files", f"rw/{index}", True, 0o6755, USER, OTHER)
        inode = client.find(world.path("files"), str(index))
        client.call(*call(inode))
        assert stat.S_IMODE(client.call("getattr", inode).attr.mode) == 0o755, index


def test_a_client_keeps_no_link_to_the_privileged_program_of_another_user(
    world: World, client: BareClient
) -> None:
    rw, verdicts = client.find(world.path("files")), []
    for name, mode in (("plain", 0o777), ("privileged", 0o4777)):
        world.put("files", f"rw/{name}", True, mode, OTHER, OTHER)
        file = client.find(world.path("files"), name)
        verdicts.append(client.verdict("link", file, rw, f"{name}.link".encode()))
    assert verdicts == ["ok", "NotPermitted"]


# --- the users of a client ---


def trusting(world: World, trust: str) -> BareClient:
    return world.connect(world.export(f"{world.name}-{trust}", trust=trust))


def test_a_named_user_counts_only_as_far_as_the_export_trusts(world: World) -> None:
    owners = {"user": (OTHER, 0), "group": (0, OTHER), "root": (0, 0)}
    for name, ids in owners.items():
        world.put("files", f"rw/{name}", True, 0o660, *ids)

    def opened(client: BareClient, call: str = "open") -> list[str]:
        rest = (0, False) if call == "open" else (0,)
        found = {name: client.find(world.path("files"), name) for name in owners}
        return [name for name in owners if client.verdict(call, found[name], next(_numbers), *rest) == "ok"]

    none, users, root = (trusting(world, trust) for trust in ("none", "users", "root"))
    assert opened(none, "reopen") == opened(none.act_as(OTHER, OTHER)) == opened(none.act_as(0, 0)) == []
    assert opened(users, "reopen") == ["user", "group"]
    assert opened(users) == opened(root) == opened(users.act_as(0, 0)) == opened(users.act_as(7, 0, 0)) == []
    assert opened(users.act_as(7, 7, OTHER)) == ["group"]
    assert opened(root.act_as(0, 0)) == list(owners)
    give = "setattr", root.find(world.path("files"), "user"), change(uid=7)
    assert [root.act_as(uid, uid).verdict(*give) for uid in (OTHER, 0)] == ["NotPermitted", "ok"]
    with pytest.raises(errors.InvalidArgument, match="--trust root"):
        world.export("unsquashed", trust="users", user=0)


def test_an_acl_is_its_owners_and_makes_no_program_privileged(world: World) -> None:
    entries = (acl.USER_OBJ, 7), (acl.GROUP_OBJ, 5), (acl.OTHER, 5)
    runnable = acl.pack([acl.AclEntry(tag, bits, 0) for tag, bits in entries])
    client = trusting(world, "users")
    for mode in (0o2644, 0o4700):
        world.put("files", f"rw/{mode}", True, mode, OTHER, OTHER)
        file = client.find(world.path("files"), str(mode))
        for uid in (0, 7):
            assert client.act_as(uid, uid).verdict("setxattr", file, acl.ACCESS, runnable) == "NotPermitted"
        assert client.act_as(OTHER, OTHER).verdict("setxattr", file, b"trusted.a", b"") == "NotPermitted"
        assert client.verdict("setxattr", file, acl.ACCESS, b"") == "InvalidArgument"
        client.call("setxattr", file, acl.ACCESS, runnable)
        assert client.call("getattr", file).attr.mode == stat.S_IFREG | 0o755
    client = trusting(world, "root")
    file = client.find(world.path("files"), str(mode))
    assert client.act_as(7, 7).verdict("setxattr", file, b"trusted.a", b"") == "NotPermitted"
    client.act_as(0, 0).call("setxattr", file, b"trusted.a", b"")


def test_only_a_trusted_user_opens_a_program_that_it_cannot_read(world: World) -> None:
    world.put("files", "rw/program", True, 0o711, 0, 0)
    world.put("files", "rw/private", True, 0o700, 0, 0)
    flags = O_EXEC, 0, O_EXEC | os.O_WRONLY, O_EXEC | os.O_TRUNC
    for trust, expected in [("users", "ok"), ("none", "AccessDenied")]:
        client = trusting(world, trust).act_as(7, 7)
        file = client.find(world.path("files"), "program")
        found = client.verdicts(("open", file, next(_numbers), one, False) for one in flags)
        assert found == [expected, *["AccessDenied"] * 3]
        private = client.find(world.path("files"), "private")
        assert client.verdict("open", private, next(_numbers), O_EXEC, False) == "AccessDenied"


def test_a_trusted_root_stays_inside_the_export_and_is_nobody_special_in_secrets(world: World) -> None:
    world.put("files", "rw/program", True, 0o4755)
    client = trusting(world, "root").act_as(0, 0)
    rw, program = client.find(world.path("files")), client.find(world.path("files"), "program")
    assert client.call("setattr", program, change(uid=0)).attr.mode == stat.S_IFREG | 0o755
    assert client.verdict("setattr", program, change(mode=0o4755)) == "NotPermitted"
    for name in (b"security.capability", b"security.selinux", b"trusted.aspen.maker"):
        assert client.verdict("setxattr", program, name, b"") == "NotPermitted"
    for tree in TREES:
        assert set(client.verdicts(all_calls(top(world.path(tree, "rwx")), rw))) == {"Stale"}
        assert set(client.verdicts(directory_changes(top(world.path(tree, "ro"))))) == {"ReadOnly"}
    assert client.call("lookup", top(world.path(TREES[2])), b"f").attr.uid == USER


def test_a_maker_gets_no_file_that_exists_and_counts_only_on_its_client(world: World) -> None:
    client, rw = world.connect().act_as(7, 8), top(world.path("files"))
    assert client.verdict("create", rw, b"f", 900, 0o644, os.O_RDWR) == "Stale"
    assert client.call("link", client.find(world.path("files"), "f"), rw, b"second").attr.uid == USER
    assert client.call("mkdir", rw, b"new", 0o700).attr[3:5] == (~7, ~8)
    other = world.connect(world.add_client())
    assert other.call("lookup", rw, b"new").attr.uid == USER
    os.chown(world.at("files", "rw/new"), OTHER, OTHER)
    assert client.call("lookup", rw, b"new").attr.uid == OTHER


def test_a_client_refuses_a_member_that_lacks_a_required_ability(world: World, monkeypatch) -> None:
    monkeypatch.setattr(protocol, "REQUIRED_ABILITIES", (*protocol.ABILITIES, "of a later release"))
    with pytest.raises(errors.UpgradeNeeded, match="too old for this client: upgrade the cluster first"):
        world.connect()


# --- secrets and the token ---


@pytest.mark.parametrize("is_wide", [False, True])
def test_no_name_leads_to_a_secret_outside_the_path(world: World, is_wide: bool) -> None:
    world.server.write(
        "sys/policies/acl/wide", policy='path "*" { capabilities = ["read", "list", "update"] }'
    )
    world.put_secret("rw", "its own")
    world.server.write(f"secret/data/{world.name}", data={"value": CANARY})
    world.server.write(f"secret/data/{world.name}/rw/odd", data={"a": "1", "..": "2", "a/b": "3"})
    client = world.connect(world.token("wide") if is_wide else None)
    rw = client.find(path := world.path(TREES[2]))

    assert client.content(client.find(path, "%value")) == b"its own"
    assert client.content(client.find(path, "f.d/value")) == b"inside"
    assert client.call("listing", client.find(path, "odd.d"), None, None).result[1] == (b"a",)
    names = [b".d", b"%value.d", b"%2E%2E", b"sys", b".versions", b".metadata", b"*", b"f?version=1"]
    assert set(client.verdicts(("lookup", rw, name) for name in names)) == {"NotFound"}
    assert client.call("lookup_all", rw, names).result == (False,) * len(names)
    assert client.verdict("lookup_all", rw, [b"f", b"\xff"]) == "InvalidArgument"
    others = [
        "secrets",
        "secrets/sys",
        "secrets/secret",
        f"secrets/secret/{world.name}",
        f"{path}x",
    ]
    assert set(client.verdicts(("listing", top(one), None, None) for one in others)) == {"Stale"}
    ro = client.find(world.path(TREES[2], "ro"), "f")
    assert set(client.verdicts(inode_changes(ro))) == {"ReadOnly"}
    for one in (
        "secrets",
        "secrets/sys",
        "secrets/.versions/secret",
        "secrets/cubbyhole",
        "secrets/secret/a*",
    ):
        with pytest.raises(errors.InvalidArgument):
            world.export("refused", one)


def test_the_fields_of_an_exported_secret_lead_to_no_other_secret(world: World) -> None:
    world.server.write("sys/policies/acl/reader", policy='path "*" { capabilities = ["read", "list"] }')
    world.export(world.name, world.path("files"), world.path(TREES[2], "ro"), replace=True)
    first, path = world.connect(world.token("reader")), world.path(TREES[2], "rw.d")
    first.open(first.find(world.path("files"), "f"))  # so its session outlasts the widening
    first.close()
    world.export(world.name, replace=True)
    client = world.connect(first.credentials, id_=first.id)
    world.put_secret("rw.d", CANARY)
    assert client.verdict("open", top(path), 900, 0, True) == "NotFound"
    world.put_secret("rw", "its own")
    fields, field = client.find(path), client.find(path, "value")
    assert client.content(field) == b"its own"
    assert client.call("lookup_all", fields, [b"%value"]).result == (False,)
    world.put_secret("rw.d/value", CANARY)
    assert "ok" not in client.verdicts(all_calls(fields, fields) + all_calls(field, fields))


def test_a_draft_is_restored_only_for_a_writable_secret(world: World, client: BareClient) -> None:
    rw, ro = world.path(TREES[2]), world.path(TREES[2], "ro")
    places = (rw, "f"), (ro, "f"), (rw, "f.d/value"), (world.path("files"), "f")
    found = [client.verdict("restore_draft", client.find(*at), 901, os.O_WRONLY, DRAFT) for at in places]
    assert found == ["ok", "ReadOnly", "AccessDenied", "Stale"]
    assert client.content(client.find(rw, "f")) != DRAFT[0]


def test_each_read_of_a_secret_is_audited_under_the_name_of_its_client(
    world: World, client: BareClient
) -> None:
    name = world.credentials.client
    impostor = world.connect(world.token(f"export-{world.name}", meta={"client": name}))
    path = world.path(TREES[2])
    client.content(client.find(path, "f"))
    client.content(client.find(path, "f.d/value"))
    handle = client.open(client.find(path, "f"), os.O_RDWR)
    impostor.content(impostor.find(path, "f"))
    successor = world.connect()
    successor.call("reopen", by_ticket(client.find(path, "f")), handle, 0)
    assert successor.verdict("read", handle, 0, 99) == "Lost"

    records = map(json.loads, world.node.aspen("audit", "tail", "-n", "50").splitlines())
    reads = [one["client"] for one in records if one.get("client") and one["version"]][-4:]
    assert reads[:3] == [name] * 3
    assert reads[3] == impostor.attached.client != name
    with pytest.raises(errors.AccessDenied):
        world.connect(world.token("default"))
    records = map(json.loads, world.node.aspen("audit", "tail", "-n", "5").splitlines())
    assert [one["result"] for one in records if one.get("remote")][-1] == "AccessDenied"


def test_the_token_of_a_client_reaches_only_its_secrets_over_http(world: World) -> None:
    token, repository = world.credentials.token, world.server.create(readers=["*"], writers=["*"])

    def status(method: str, path: str) -> int:
        body = json.dumps({"data": {"a": "1"}, "versions": [1]}) if method == "POST" else None
        connection.request(method, f"/v1/{path}", body, {"X-Vault-Token": token})
        answer = connection.getresponse()
        assert f'"{CANARY}"'.encode() not in answer.read()
        return answer.status

    own = world.name
    refused = [
        f"GET secret/data/{own}/rwx/{CANARY}",
        f"LIST secret/metadata/{own}",
        f"POST secret/data/{own}/rwx",
    ]
    refused += [f"{method} secret/data/{own}/ro/f" for method in ("POST", "DELETE")]
    refused += [f"{method} secret/metadata/{own}/rw/f" for method in ("POST", "DELETE")]
    refused += [f"POST secret/destroy/{own}/rw/f", "POST secret/config", "POST cubbyhole/a", "GET sys/mounts"]
    refused += [f"POST auth/token/{name}" for name in ("create", "create-orphan", "revoke-accessor")]
    refused += [f"{method} sys/policies/acl/export-{own}" for method in ("GET", "POST")]
    refused += ["POST sys/seal", "POST sys/wrapping/wrap", f"GET exports/{own}x"]
    with closing(world.server.connect()) as connection:
        assert status("GET", f"secret/data/{own}/ro/f") == status("POST", f"secret/data/{own}/rw/new") == 200
        assert [request for request in refused if status(*request.split()) != 403] == []
        assert status("GET", f"secret/data/{own}/rw/../rwx/{CANARY}") in (400, 403)
    for service in ("upload", "receive"):
        assert world.server.ask(f"{repository}.git/info/refs?service=git-{service}-pack", token)[0] in (
            403,
            404,
        )
    with pytest.raises(errors.AccessDenied):
        world.connect(world.export("foreign", world.path("files"))._replace(token=token))


# --- locks ---


@pytest.mark.parametrize("tree", STORED)
def test_a_client_cannot_act_as_the_lock_owner_of_another(
    world: World, client: BareClient, tree: str
) -> None:
    other = world.connect(world.add_client(), id_=client.id)
    held, handle = (one.open(one.find(world.path(tree), "f"), os.O_RDWR) for one in (client, other))
    assert client.verdicts([("lock", held, FLOCK), ("lock", held, lock(0, 9))]) == ["ok", "ok"]
    assert other.attached.handles == ()
    freeing = [("unlock", handle, FLOCK), ("unlock", handle, lock(0, 9)), ("close_locks", handle, 1)]
    assert set(other.verdicts(freeing)) == {"ok"}
    assert other.verdicts([("lock", handle, FLOCK), ("lock", handle, lock(0, 9))]) == ["WouldBlock"] * 2
    assert other.call("test_lock", handle, lock(0, 9)).result == (True, 0, 9, 0)


def test_a_release_that_overtakes_a_wait_leaves_no_lock(world: World, client: BareClient) -> None:
    inode = client.find(world.path("kv"), "f")
    held, waiter = client.open(inode), client.open(inode)
    client.call("lock", held, FLOCK)
    (waiting,) = client.start_all([("wait_for_lock", waiter, (2, *FLOCK[1:]))])
    client.call("test_lock", held, FLOCK)
    client.outcomes([("release", waiter), ("release", held), ("forget", [inode[0]])])
    assert isinstance(client.outcome(waiting), errors.BadHandle)
    assert wait_for(lambda: not is_locked(world.at("kv", "rw/f")), DEADLINE_S)
    assert world.node.figure("clients_open_files") == 0


def test_a_revoked_client_is_out_at_once_and_its_waits_keep_no_lock(world: World, client: BareClient) -> None:
    world.put("files", "rw/g")
    holder = world.connect(world.add_client())
    holder.call("lock", holder.open(holder.find(world.path("files"), "g")), FLOCK)
    held, waiter = (client.open(client.find(world.path("files"), name)) for name in ("f", "g"))
    draft, _ = client.create(client.find(world.path(TREES[2])), b"half")
    client.start_all([("wait_for_lock", waiter, FLOCK)])
    assert client.verdicts([("lock", held, FLOCK), ("write", draft, 0, b"x", False)]) == ["ok", "ok"]

    world.server.call("client.revoke", name=world.credentials.client)
    assert isinstance(client.wait_over(), errors.AccessDenied)
    assert wait_for(lambda: not is_locked(world.at("files", "rw/f")), DEADLINE_S)
    assert not world.at(TREES[2], "rw/half").exists()
    with pytest.raises(errors.AccessDenied):
        world.connect(id_=client.id)


def test_frames_after_a_goodbye_keep_no_session(world: World, client: BareClient) -> None:
    handle = client.open(client.find(world.path("files"), "f"))
    client.call("lock", handle, FLOCK)
    client.stay_for_goodbye()
    world.server.call("client.evict", name=world.credentials.client)
    assert wait_for(lambda: client.end is not None, DEADLINE_S)
    (number,) = client.start_all([("wait_for_lock", handle, FLOCK)])
    client.send(frames.encode(PeerFrameType.CANCEL, (number,)))
    client.close()
    assert wait_for(lambda: not is_locked(world.at("files", "rw/f")), DEADLINE_S / 4)


# --- tokens and exports that end ---


def test_access_ends_with_the_token_the_policy_or_the_export_and_a_used_token_is_renewed(
    world: World,
) -> None:
    def expires(shown: credentials.ClientCredentials) -> Any:
        return next(
            one["expires"]
            for one in world.server.call("client.list")["clients"]
            if one["name"] == shown.client
        )

    used, unused = world.add_client(ttl_s=8), world.add_client(ttl_s=1)
    first, renewed = expires(used), world.connect(used)
    world.server.write(
        "sys/policies/acl/once", policy=f'path "exports/{world.name}" {{ capabilities = ["read"] }}'
    )
    ending = [
        world.connect(world.token(f"export-{world.name}", explicit_max_ttl=6)),
        world.connect(world.token("once")),
    ]
    ending.append(world.connect(world.export("deleted", world.path("files"))))
    replaced = world.connect(world.export("replaced", world.path("files")))
    handle = replaced.open(inode := replaced.find(world.path("files"), "f"), os.O_RDWR)

    world.server.call("secrets.request", operation="delete", path="sys/policies/acl/once", data={})
    world.server.call("export.delete", name="deleted")
    world.export("replaced", world.path("files") + ":ro", replace=True)
    assert [type(one.wait_over()) for one in ending] == [errors.AccessDenied] * 3
    assert replaced.wait_over() == "the export was changed"
    again = world.connect(replaced.credentials, id_=replaced.id)
    calls = [("write", handle, 0, b"x", False), ("reopen", by_ticket(inode), handle, os.O_RDWR)]
    assert again.verdicts(calls) == ["BadHandle", "ReadOnly"]
    with pytest.raises(errors.AccessDenied):
        world.connect(unused)
    assert wait_for(lambda: expires(used) > first, DEADLINE_S)
    assert renewed.verdict("statfs", None) == "ok"


def test_a_sealed_member_serves_no_client(world: World, client: BareClient, shared: Any) -> None:
    secret = client.find(world.path(TREES[2]), "f")
    world.node.aspen("secrets", "seal")
    try:
        with pytest.raises((errors.Sealed, Disconnected)):
            client.content(secret)
        assert "sealed" in client.wait_over()
        with pytest.raises(errors.Sealed):
            world.connect()
    finally:
        world.node.new_log()  # it has a warning about the seal
        open_secrets(shared[0])


# --- frames and bounds ---


def request(name: Any, *arguments: Any, path: Any = (), number: Any = 1 << 40) -> bytes:
    return frame(PeerFrameType.REQUEST, msgpack.packb((number, name, arguments, path)))


def test_a_frame_that_no_kernel_causes_ends_the_connection(world: World, client: BareClient) -> None:
    rw = top(world.path("files"))
    bad = [request("lookup", rw, name) for name in (b"..", b".", b"", b"../out", b"f\0", b"x" * 256, "f")]
    bad += [request(name) for name in ("run", "end", "_find", "__init__")]
    bad += [
        request("getattr", rw, path=[(1, b"..", 1)]),
        request("wait_for_lock", 1, FLOCK, path=[(1, b"f", 1)]),
        request("read", 1, 0, protocol.DATA_BYTES_MAX + 1),
        request("sync") * 2,
        b"".join(request("sync", number=number) for number in range(protocol.CALLS_MAX + 1)),
        b"".join(request("read", 1, 0, MIB, number=number) for number in range(9)),
        b"".join(request("copy", 1, 0, 2, 0, 1, number=number) for number in range(protocol.COPIES_MAX + 1)),
        frames.encode(PeerFrameType.PING, (0, ())) * 20_000,
        frame(PeerFrameType.REQUEST, b"\x91" * 50_000),
        frame(PeerFrameType.REQUEST, b"\xdd\xff\xff\xff\xff"),
        frames.encode(PeerFrameType.MESSAGES, ()),
        frames.encode(PeerFrameType.NOTICE, (1,)),
        (protocol.FRAME_BYTES_MAX + 1).to_bytes(4, "big"),
        bytes(4),
    ]
    for data in bad:
        sender = world.connect()
        sender.send(data)
        assert isinstance(sender.wait_over(), errors.ProtocolError) or len(data) > 100_000, data[:80]
    assert client.verdict("getattr", rw) == "ok"


def fill_handles(world: World, client: BareClient) -> None:
    client = world.connect(world.export(f"{world.name}-few", open_files=256))
    rw, file = client.find(world.path("files")), client.find(world.path("files"), "f")
    opens = client.verdicts(("reopen", file, 10**6 + index, 0) for index in range(246))
    opens += client.verdicts(("create", rw, b"n%d" % index, index, 0o644, os.O_RDWR) for index in range(40))
    assert Counter(opens) == {"ok": 256, "TooManyFiles": 30}
    assert client.verdict("open", file, 900, 0, False) == "TooManyFiles"
    assert len(list(world.at("files", "rw").glob("n*"))) == 10
    assert "may open only 256 files" in world.node.new_log()


def fill_ranges(world: World, client: BareClient) -> None:
    handle = client.open(client.find(world.path("kv"), "f"), os.O_RDWR)
    client.call("lock", handle, lock(0, END_MAX))
    splits = client.verdicts(("unlock", handle, lock(2 * index + 1, 2 * index + 1)) for index in range(1030))
    assert Counter(splits) == {"ok": 1023, "NoLocks": 7}


def fill_locks(world: World, client: BareClient) -> None:
    rw = client.find(world.path("files"))
    handles = [client.create(rw, b"%d" % index)[0] for index in range(LOCKS_MAX // 32)]
    locks = [("lock", one, lock(2 * index, 2 * index)) for one in handles for index in range(32)]
    assert set(client.verdicts(locks)) == {"ok"}
    for freeing in (("close_locks", handles[0], 1), ("release", handles[1])):
        assert client.verdict("lock", handles[-1], FLOCK) == "NoLocks"
        client.call(*freeing)
        assert set(client.verdicts(locks[:32] if freeing[0] != "release" else locks[:1])) == {"ok"}


def fill_inodes(world: World, client: BareClient) -> None:
    rw = client.find(world.path("kv"))
    assert set(client.verdicts(("mknod", rw, b"n%d" % n, 0o100644) for n in range(INODES_MAX + 50))) == {"ok"}
    assert world.node.figure("clients_inodes") == INODES_MAX
    assert Notice.UNBOUND in {notice[0] for notice in client.notices}


def fill_drafts(world: World, client: BareClient) -> None:
    rw, small = client.find(world.path(TREES[2])), client.find(world.path(TREES[2]), "f")
    drafts = client.verdicts(
        ("create", rw, b"n%d" % index, 900 + index, 0o600, os.O_WRONLY) for index in range(40)
    )
    assert Counter(drafts) == {"ok": LARGE_SECRETS_MAX, "TooManyFiles": 40 - LARGE_SECRETS_MAX}
    assert client.content(small) == b"inside"
    client.call("detach")
    assert sorted(os.listdir(world.at(TREES[2], "rw"))) == ["d", "f"]


def fill_empty_directories(world: World, client: BareClient) -> None:
    directory = rw = client.find(world.path(TREES[2]))
    with pytest.raises(errors.NameTooLong):  # noqa: PT012
        for _ in range(5):
            directory = client.call("mkdir", directory, b"x" * 255, 0o700).inode
    assert set(client.verdicts(("mkdir", rw, b"%d" % index, 0o700) for index in range(20))) == {"ok"}
    assert Notice.DIRECTORY not in {notice[0] for notice in client.notices}  # they are rows, and in no table


def fill_removed_keys(world: World, client: BareClient) -> None:
    rw, count = client.find(world.path("kv")), REMOVED_BYTES_MAX // MIB + 2

    def grow_removed() -> int:
        handle, inode = client.create(rw, b"big")
        client.call("unlink", rw, b"big")
        client.call("setattr", inode, change(size=MIB))
        return handle

    for _ in range(count):
        client.call("release", grow_removed())
    assert world.node.figure("clients_inodes") < REMOVED_BYTES_MAX // MIB
    with pytest.raises(Disconnected):  # noqa: PT012
        for _ in range(count):
            grow_removed()
    assert wait_for(lambda: not world.sessions(), DEADLINE_S / 6)


FILLS = (
    fill_drafts,
    fill_removed_keys,
    fill_handles,
    fill_ranges,
    fill_locks,
    fill_inodes,
    fill_empty_directories,
)


@pytest.mark.parametrize("fill", FILLS[: sized(3, long=len(FILLS))])
def test_the_tables_of_a_session_are_bounded(world: World, client: BareClient, fill: Any) -> None:
    fill(world, client)


def test_a_client_is_told_of_what_it_has_forgotten(world: World, client: BareClient) -> None:
    file = client.find(world.path("files"), "f")
    client.call("forget", [file[0]])  # an answer on its way may have given it to the client again
    assert (Notice.UNBOUND, file[0]) in map(tuple, client.notices)


def test_failed_writes_keep_none_of_their_bytes(world: World, client: BareClient) -> None:
    file, data, before = client.find(world.path("files"), "f"), bytes(MIB), world.resident_mib()
    calls = [("write_behind", client.open(file, os.O_WRONLY), FILE_BYTES_MAX, data, False) for _ in range(80)]
    assert set(client.verdicts(calls, at_once=4)) == {"TooLarge"}
    assert world.resident_mib() - before < 50


def test_reads_overtake_the_writes_to_other_files_only(world: World, client: BareClient) -> None:
    rw, other = client.find(world.path("files")), client.find(world.path("files"), "f")
    (log, inode), reader = client.create(rw, b"log"), client.open(other)
    closed, locked = client.open(other), client.open(client.create(rw, b"lock")[1])
    client.call("lock", locked, FLOCK)
    early = [("lookup", rw, b"f"), ("read", reader, 0, 9), ("release", closed)]
    late = [("lookup", rw, b"log"), ("getattr", inode), ("read", log, 0, 99), ("release", locked)]
    numbers = client.start_all([*[("write_behind", log, 0, b"x", True)] * 50, *early, *late])
    *_, found, stated, read, _ = map(client.outcome, numbers)
    assert (found.attr.size, stated.attr.size, read.result) == (50, 50, b"x" * 50)
    assert set(client.answered[client.answered.index(numbers[49]) + 1 :]) == set(numbers[-len(late) :])


def test_a_huge_copy_is_cut_short(world: World, client: BareClient) -> None:
    rw = client.find(world.path("files"))
    (source, inode), (target, _) = client.create(rw, b"a"), client.create(rw, b"b")
    client.call("setattr", inode, change(size=FILE_BYTES_MAX))
    assert client.call("copy", source, 0, target, 0, END_MAX).result == 64 * MIB
    assert client.verdict("copy", source, 0, source, 1, END_MAX) == "InvalidArgument"
    assert client.verdict("copy", source, 0, target, END_MAX, 1) == "TooLarge"


def test_the_member_goes_on_beside_clients_that_flood_or_never_read(world: World, client: BareClient) -> None:
    world.at("files", "rw/big").write_bytes(os.urandom(MIB))
    big, rw = client.find(world.path("files"), "big"), client.find(world.path("files"))
    deaf = world.connect(reads=False)
    deaf.start_all([("reopen", by_ticket(big), 1, 0)])

    def is_stuck() -> bool:
        deaf.start_all([("read", 1, 0, MIB)])
        return world.node.figure("clients_unsent_bytes") > 2 * MIB

    assert wait_for(is_stuck, DEADLINE_S)
    steps = [(rw[0], b"big", big[0])] * (protocol.ITEMS_MAX // 2)
    flood = client.start_all([("listing", rw, None, None)] * 3, steps)
    world.at("files", "rw/big").write_text("short")
    world.put("kv", "rw/meanwhile")
    assert all(isinstance(client.outcome(number), Answer) for number in flood)

    def is_cut_off() -> bool:
        deaf.start_all([("read", 1, 0, MIB)])
        assert world.node.figure("clients_unsent_bytes") < 28 * MIB
        return world.node.figure("clients_connected") == 1

    assert wait_for(is_cut_off, DEADLINE_S)


# --- random calls ---


class Fuzzer:
    """Makes calls whose arguments have the right types, mostly with inodes and handles that exist."""

    NAMES = (b"f", b"d", b"l", b"a", b"b", b"%value", b"f.d", b"value", b"%empty", b"%2E%2E", b"\xff", b"%")
    LONG_NAMES = (b"x" * 255, b"x" * 251 + b"%+", "é".encode() * 127)
    SIZES = (0, 0, 1, 5, 4096, 70_000, MIB, MIB + 1, FILE_BYTES_MAX - 1, FILE_BYTES_MAX, END_MAX)
    XATTRS = (b"user.a", b"user.", b"user.aspen.lease", b"user." + b"\xff" * 240, b"trusted.a", acl.ACCESS)

    def __init__(self, seed: int, tops: list[Reference]) -> None:
        self.random, self._tops, self._inodes, self._directories = random.Random(seed), tops, [], []

    def learn(self, answer: Answer) -> None:
        for number, ticket, attr, _ in answer.entries:
            known = self._directories if stat.S_ISDIR(attr[0]) else self._inodes
            if (number, ticket) not in known:
                known[:] = *known[-7:], (number, ticket)

    def _inode(self, known: list[Reference]) -> Reference:
        pick = self.random.choice
        number, ticket = pick(
            pick([known, known, known, self._tops, self._inodes + self._directories]) or self._tops
        )
        return pick([(number, ticket)] * 8 + [(0, ticket), (number + 1, b"")])

    def path(self) -> list[Any]:
        if self.random.random() < 0.9:
            return []
        parent = self.random.choice([-1, self._inode(self._directories)[0]])
        return [(parent, self.random.choice(self.NAMES), self._inode(self._inodes)[0])]

    def batch(self) -> list[tuple[Any, ...]]:
        """Returns four calls, or fewer if they use up all that a client may have under way."""
        calls, weight = [], 0
        while len(calls) < 4 and weight < protocol.CALL_BYTES_MAX:
            calls.append(call := self.call())
            arguments = protocol.CALLS[call[0]].named(call[1:])
            weight += protocol.weight(call[0], arguments, len(msgpack.packb(call)) + 100)  # with its path
        return calls

    def call(self) -> tuple[Any, ...]:
        pick, bits = self.random.choice, self.random.getrandbits
        inode, directory, other = map(self._inode, (self._inodes, self._directories, self._directories))
        name, new_name = (pick(self.NAMES[:5] * 3 + self.NAMES + self.LONG_NAMES) for _ in range(2))
        handle, size, offset, flag = bits(2), pick(self.SIZES), pick(self.SIZES), bool(bits(1))
        mode, xattr, data = pick([0o755, 0o644, bits(12)]), pick(self.XATTRS), b"z" * pick(self.SIZES[:6])
        flags = pick([os.O_RDWR, os.O_RDWR, os.O_RDWR | os.O_APPEND, os.O_RDONLY, bits(32)])
        locked = pick(
            [(bits(1), True, flag, 0, END_MAX, 1), (bits(1), not bits(3), flag, *sorted((offset, size)), 1)]
        )
        times = [pick([0, END_MAX, -END_MAX - 1]) for _ in range(3)]
        fields = [value if not bits(2) else None for value in (mode, USER, pick([USER, 0]), size, *times)]
        return pick(
            [
                *[("lookup", directory, name), ("open", inode, handle, flags, flag)] * 3,
                *[("create", directory, pick([name] * 5 + [None]), handle, mode, flags)] * 3,
                *[("rename", directory, name, pick([directory, other]), new_name, pick([0, 0, 1, 2]))] * 4,
                *[("mkdir", directory, name, mode), ("setattr", pick([inode, directory]), fields)] * 2,
                ("lookup_all", directory, [name, new_name, name]),
                ("listing", directory, pick([None, bits(64)]), pick([None, None, 1, -1])),
                (pick(["getattr", "readlink", "statfs", "listxattr"]), inode),
                ("mknod", directory, name, pick([stat.S_IFREG | mode, stat.S_IFIFO, bits(16)])),
                ("symlink", directory, name, pick([b"../out", b"/", b"x" * 4095])),
                ("link", inode, directory, name),
                ("unlink", directory, name),
                ("rmdir", directory, name),
                (pick(["getxattr", "removexattr"]), pick([inode, directory]), xattr),
                ("setxattr", pick([inode, directory]), xattr, data[:65536]),
                ("reopen", inode, handle, flags),
                ("read", handle, offset, min(size, MIB // 4)),
                ("write", handle, offset, data, flag),
                ("write_behind", handle, offset, data, flag),
                ("allocate", handle, pick([0, 1, 3, 16, 17, 2]), offset, size),
                pick([("load", handle), ("check_write", handle)]),
                ("seek", handle, offset, pick([0, os.SEEK_DATA, os.SEEK_HOLE])),
                ("copy", handle, offset, bits(2), pick(self.SIZES), size),
                pick([("flush", handle), ("fsync", handle, flag), ("release", handle), ("sync",)]),
                (pick(["lock", "lock", "unlock", "test_lock"]), handle, locked),
                pick([("close_locks", handle, bits(1)), ("forget", [inode[0], directory[0]])]),
            ]
        )


@pytest.mark.parametrize("seed", range(sized(3, long=18)))
def test_random_calls_harm_nothing(world: World, seed: int) -> None:
    tree, read_only, verdicts = TREES[seed % 3], world.state("ro"), Counter[str]()
    tops = [top(world.path(tree))] * 6 + [top(world.path(tree, "ro")), top(world.path(TREES[seed % 2]))]
    clients = [(world.connect(), Fuzzer(2 * seed + index, tops)) for index in range(2)]
    for _ in range(sized(100, long=300)):
        started = [
            (client, fuzzer, client.start_all(fuzzer.batch(), fuzzer.path())) for client, fuzzer in clients
        ]
        for client, fuzzer, numbers in started:
            for outcome in map(client.outcome, numbers):
                verdicts[type(outcome).__name__] += 1
                if isinstance(outcome, Answer):
                    fuzzer.learn(outcome)
    assert verdicts["Answer"] > verdicts.total() / 10, verdicts
    assert "Lost" not in verdicts or tree not in STORED, world.node.new_log()
    assert world.state("ro") == read_only
    world.node.aspen("check")


def test_an_export_neither_replaces_nor_deletes_a_policy_that_somebody_wrote(world: World) -> None:
    name, paths = f"{world.name}-own", world.path("files")
    place, theirs = f"sys/policies/acl/export-{name}", 'path "secret/*" { capabilities = ["deny"] }\n'

    def ask(operation: str) -> Any:
        return world.server.call("secrets.request", operation=operation, path=place, data={})

    world.server.write(place, policy=theirs)
    with pytest.raises(errors.AlreadyExists, match=f"the policy export-{name}"):
        world.export(name, paths)
    assert ask("read")["data"]["policy"] == theirs
    ask("delete")
    world.export(name, paths)
    world.server.call("export.delete", name=name)
    with pytest.raises(errors.NotFound):
        ask("read")
    world.export(name, paths)
    world.server.write(place, policy=(edited := ask("read")["data"]["policy"] + theirs))
    with pytest.raises(errors.AlreadyExists):
        world.export(name, f"{paths}:ro", replace=True)
    world.server.call("export.delete", name=name)
    assert ask("read")["data"]["policy"] == edited
