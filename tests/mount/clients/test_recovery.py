"""A call whose answer is lost takes effect once, and a lost lock is never silent."""

import contextlib
import itertools
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trio

from tests.support.faults.faultproxy import Way, running_proxy
from tests.support.mount import losses
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.evaluating import Caller
from tests.support.mount.networks import ProxyNetwork
from tests.support.sizes import cases, long_only
from tests.support.waiting import DEADLINE_S, wait_for

SMALL_LOG = True
pytestmark = pytest.mark.mount
_numbers = itertools.count()


class Answers(Way):
    """Breaks the connection in place of the first bytes that follow a condition."""

    condition: Callable[[], bool] | None = None

    async def let_through(self, due: float, size: int) -> None:
        if self.condition is not None and self.condition():
            self.condition = None
            raise trio.BrokenResourceError
        await super().let_through(due, size)


class World:
    """A client that reaches each member through a proxy."""

    def __init__(self, stack: contextlib.ExitStack, members: int, *more_paths: str) -> None:
        self._stack = stack
        self.cluster = cluster = stack.enter_context(Cluster(members, network=ProxyNetwork(members + 1)))
        open_secrets(cluster.start())
        self.proxies, pinned = {}, []
        for node in cluster:
            address, port = cluster.network.listen(node.number).split(":")
            self.proxies[node.number] = proxy = stack.enter_context(running_proxy(address, int(port)))
            proxy.back = Answers()
            pinned += ["--address", proxy.address]
        self.host = stack.enter_context(contextlib.closing(ClientHost(members + 1, cluster.network)))
        self.host.attach(make_export(cluster[1], "all", "files", "kv", *more_paths, *pinned))

    def directory(self, tree: str = "files") -> str:
        self.cluster.extend()
        self.host.extend()
        self.host.sh(f"mkdir {(path := f'{tree}/{next(_numbers)}')}")
        return path

    def caller(self, directory: str) -> Caller:
        caller = Caller(self.host.mountpoint / directory, DEADLINE_S)
        self.host.left.append(caller.process)
        return self._stack.enter_context(contextlib.closing(caller))

    @contextlib.contextmanager
    def losing_answer(
        self, has_run: Callable[[Path], bool], directory: str, *, moves: bool
    ) -> Iterator[None]:
        number = self.host.wait_connected()
        proxy, seen = self.proxies[number], self.cluster[number].mountpoint / directory
        with losses.reconnecting(self.host):
            for one in self.proxies.values():
                one.refusing = (one is proxy) == moves
            proxy.back.condition = lambda: has_run(seen)
            yield
        for one in self.proxies.values():
            one.refusing = False

    @contextlib.contextmanager
    def away_after(self, start: Callable[[], object], has_run: Callable[[], bool]) -> Iterator[None]:
        """Loses an answer, and lets the client return to the same member after the body."""
        proxy = self.proxies[self.host.wait_connected()]
        with losses.reconnecting(self.host):
            for one in self.proxies.values():
                one.refusing = True
            proxy.back.condition = has_run
            start()
            assert wait_for(lambda: self.host.member() is None, DEADLINE_S)
            yield
            open_secrets(self.cluster)  # a crash seals
            proxy.refusing = False
        for one in self.proxies.values():
            one.refusing = False


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with contextlib.ExitStack() as stack:
        yield World(stack, 2, "secrets/secret")


CHANGES: dict[str, Callable[[Path], bool]] = {
    "write(log, b'+') and fsync(log)": lambda seen: (seen / "log").read_text() != "old",
    "mkdir('d')": lambda seen: "d" in os.listdir(seen),
    "close(new('a', flags=O_EXCL))": lambda seen: "a" in os.listdir(seen),
    "rename('a', 'b')": lambda seen: "b" in os.listdir(seen),
    "rmdir('d')": lambda seen: "d" not in os.listdir(seen),
}


@pytest.mark.parametrize("tree", cases("files", long=["kv"]))
@pytest.mark.parametrize("moves", [False, True], ids=["same_member", "other_member"])
def test_a_change_whose_answer_is_lost_happens_once_and_costs_no_lock(world, moves, tree) -> None:
    directory = world.directory(tree)
    caller = world.caller(directory).prepare("close(new('log'))", "log = open('log', O_WRONLY | O_APPEND)")
    caller.prepare("flock(log, LOCK_EX)")
    for line, has_run in CHANGES.items():
        with world.losing_answer(has_run, directory, moves=moves):
            assert caller(line) == "ok", line
    found = world.cluster[1].sh(f"cd {directory}; grep '' *; flock -n log true || echo locked")
    assert found.split() == ["b:old", "log:old+", "locked"]
    assert caller("close(log)") == "ok"


def test_an_unlock_whose_answer_is_lost_costs_no_other_range(world) -> None:
    directory = world.directory()
    caller = world.caller(directory).prepare("f = new('a')", "lockf(f, LOCK_EX, 777)")
    with world.losing_answer(lambda top: "5-776" in (top / "cluster/locks").read_text(), "", moves=True):
        assert caller("lockf(f, LOCK_UN, 5)") == "ok"
    assert caller("put(f)", "close(f)") == "ok ok"


def test_a_write_and_an_unlock_whose_answers_are_both_lost_cost_no_lock(world) -> None:
    directory, lost = world.directory(), world.host.figure("lost_locks_total")
    caller = world.caller(directory).prepare("f = new('a')", "fsync(f)", "flock(f, LOCK_EX)")
    number = world.host.wait_connected()
    proxy, member = world.proxies[number], world.cluster[number]
    with losses.reconnecting(world.host):  # at the other member
        proxy.refusing = True
        proxy.back.hold()
        caller.begin("write(f, b'+') and flock(f, LOCK_UN)")
        assert member.sh(f"flock {directory}/a cat {directory}/a") == "old+"
        proxy.call(proxy.reset)
    proxy.call(proxy.heal)
    proxy.refusing = False
    assert caller.result() == "ok"
    assert caller("fsync(f)", "close(f)") == "ok ok"
    assert world.host.figure("lost_locks_total") == lost


RELEASES = {
    "close": ("flock(f, LOCK_EX)", "close(f)"),
    "unlock": ("flock(f, LOCK_EX)", "flock(f, LOCK_UN)"),
    "downgrade": ("lockf(f, LOCK_EX)", "lockf(f, LOCK_SH)"),
    "shared": ("flock(f, LOCK_SH)", "flock(f, LOCK_UN)"),
    "close_of_a_range": ("lockf(f, LOCK_EX)", "close(f)"),
}


@pytest.mark.parametrize("way", cases("close", long=["unlock", "shared", "downgrade", "close_of_a_range"]))
def test_a_lock_is_released_only_when_the_writes_to_other_files_are_committed(world, way) -> None:
    """Otherwise a recovery could replay them after another host has taken the lock."""
    directory, (take, release) = world.directory(), RELEASES[way]
    caller = world.caller(directory).prepare("f = new('lock')", "d = new('data')", "fsync(d)", take)
    number = world.host.wait_connected()
    proxy, member = world.proxies[number], world.cluster[number]
    locks = member.mountpoint / "cluster/locks"
    held = locks.read_text()
    with losses.reconnecting(world.host):
        proxy.refusing = True
        proxy.back.hold()
        caller.begin(f"put(d) or {release}")
        assert wait_for(lambda: (member.mountpoint / directory / "data").read_text() == "new", DEADLINE_S)
        assert not wait_for(lambda: locks.read_text() != held, 0.5)  # the client has not heard of the commit
        proxy.call(proxy.reset)
    proxy.call(proxy.heal)
    proxy.refusing = False
    assert caller.result() == "ok"
    assert member.sh(f"cd {directory}; flock -s lock cat data") == "new"
    assert caller("close(d)") == "ok"


@long_only
def test_a_lock_whose_grant_is_lost_and_whose_wait_is_interrupted_is_free_again(world) -> None:
    directory, member = world.directory(), world.cluster[world.host.wait_connected()]
    caller = world.caller(directory).prepare("f = new('a')", "lockf(f, LOCK_EX, 444)")
    rival = world.caller(directory).prepare("f = open('a', O_RDWR)")
    locks = member.mountpoint / "cluster/locks"
    with world.away_after(
        lambda: caller.begin("lockf(f, LOCK_EX, 888)"), lambda: "0-887" in locks.read_text()
    ):
        assert caller.interrupt() == "EINTR"
    assert rival("lockf(f, LOCK_EX | LOCK_NB, 1, 500)", "lockf(f, LOCK_EX | LOCK_NB, 1)") == "ok EAGAIN"
    assert (caller("put(f)", "close(f)"), rival("close(f)")) == ("ok ok", "ok")


LOST_WITH_THEIR_MEMBER = {  # each with the name whose change shows it, and what is there in the end
    "rename('a', 'b')": ("b", "b:old log:old"),
    "write(log, b'+') and fsync(log)": ("log", "a:old log:old+"),
    "truncate('a', 0)": ("a", "a:two log:old"),
    "close(new('b', flags=O_EXCL))": ("b", "a:old b:old log:old"),
    "mkdir('b')": ("b", "a:old log:old"),
    "unlink('a')": ("a", "log:old"),
    "link('a', 'b')": ("b", "a:old b:old log:old"),
}


@pytest.mark.parametrize(
    ("tree", "line"),
    cases(
        ("files", "close(new('b', flags=O_EXCL))"),
        ("kv", "write(log, b'+') and fsync(log)"),
        long=list(itertools.product(("files", "kv"), LOST_WITH_THEIR_MEMBER)),
    ),
)
def test_a_change_whose_member_crashes_before_its_answer_happens_once(world, tree, line) -> None:
    directory, member = world.directory(tree), world.cluster[world.host.wait_connected()]
    other, (name, expected) = (
        next(one for one in world.cluster if one is not member),
        LOST_WITH_THEIR_MEMBER[line],
    )
    caller = world.caller(directory).prepare("close(new('a'))", "close(new('log'))")
    caller.prepare("log = open('log', O_WRONLY | O_APPEND)")
    path = other.mountpoint / directory / name

    def state() -> bytes | bool:
        try:
            return path.read_bytes()
        except (FileNotFoundError, IsADirectoryError) as error:
            return isinstance(error, IsADirectoryError)

    before = state()
    with world.away_after(lambda: caller.begin(line), lambda: state() != before):
        member.crash()
        if line.startswith("truncate"):  # a repetition would undo this
            path.write_text("two")
    assert (caller.result(), caller("close(log)")) == ("ok", "ok")
    assert " ".join(other.sh(f"cd {directory}; grep -H -d skip '' *").split()) == expected


def test_an_exclusive_key_is_not_made_again_after_another_host_has_removed_it(world) -> None:
    directory, member = world.directory("kv"), world.cluster[world.host.wait_connected()]
    caller, seen = world.caller(directory), member.mountpoint / directory
    with world.away_after(lambda: caller.begin("new('b', flags=O_EXCL)"), lambda: "b" in os.listdir(seen)):
        member.sh(f"rm {directory}/b; touch {directory}/a")
    assert (caller.result(), os.listdir(seen)) == ("EIO", ["a"])


LINKS = "symlink('a', 'b')", "link('a', 'b')"


@pytest.mark.parametrize(
    ("tree", "line"),
    cases(("kv", "mkdir('b')"), long=[("files", "mkdir('b')"), *(("kv", one) for one in LINKS)]),
)
def test_a_name_whose_answer_is_lost_is_not_made_again_after_another_host_has_removed_it(
    world, tree, line
) -> None:
    directory, member = world.directory(tree), world.cluster[world.host.wait_connected()]
    caller, seen = world.caller(directory).prepare("close(new('a'))"), member.mountpoint / directory
    with world.away_after(lambda: caller.begin(line), lambda: "b" in os.listdir(seen)):
        member.sh(f"rm -r {directory}/b")
    assert (caller.result(), os.listdir(seen), caller("lstat('b')")) == ("ok", ["a"], "ENOENT")


def test_files_without_a_name_outlast_a_power_loss_until_their_client_is_evicted() -> None:
    with contextlib.ExitStack() as stack:
        world = World(stack, 1)
        member, caller = world.cluster[1], world.caller("")
        caller.prepare(
            "f = open('files', O_TMPFILE | O_RDWR)", "put(f)", "fsync(f)", "k = new('kv/k')", "fsync(k)"
        )
        caller.prepare("unlink('kv/k')", "put(k)", "fsync(k)", "named = new('files/named')")
        with losses.reconnecting(world.host):
            member.kill()
            member.start()
            open_secrets(world.cluster)
        assert caller("get(f)", "get(k)") == "new new"

        world.host.pause()
        member.stop()
        member.start()
        open_secrets(world.cluster)
        member.sh("rm files/named")
        world.host.resume()
        assert caller("get(f)", "get(k)", "get(named)") == "new new old"

        world.host.pause()
        member.stop()
        member.start()
        assert b"are released: 3" in member.aspen("client", "evict", "all")
        assert wait_for(lambda: member.sh("stat -f -c '%c - %d' files | xargs expr") == "1\n", DEADLINE_S)
        world.host.resume()


def test_a_removed_secret_stays_open_and_removed_through_its_members_restart(world) -> None:
    directory = world.directory("secrets/secret")
    caller = world.caller(directory).prepare("f, g = new('removed'), new('replaced')", "close(new('next'))")
    caller.prepare("unlink('removed')", "rename('next', 'replaced')", "put(f, b'one')")
    member = world.cluster[world.host.wait_connected()]
    with losses.reconnecting(world.host):
        member.restart()
    assert caller("get(f)", "get(g)") == "one old"
    assert caller("put(f)", "put(g)", "fsync(f)", "get(f)", "close(f)", "close(g)") == "ok ok ok new ok ok"
    assert member.sh(f"cd {directory}; grep -r ''") == "replaced:old\n"


@long_only
def test_drafts_of_secrets_outlast_their_member_and_are_stored_whole_and_at_most_once() -> None:
    with contextlib.ExitStack() as stack:
        world = World(stack, 1, "secrets/secret")
        member, host, caller = world.cluster[1], world.host, world.caller("secrets/secret")

        def versions(name: str) -> list[str]:
            return member.sh(f"grep -h '' secrets/.versions/secret/{name}/*").split()

        host.sh("cd secrets/secret; for name in edit late whole; do printf old > $name; done")
        caller.prepare(
            *("edit = open('edit', O_WRONLY | O_APPEND)", "late = open('late', O_RDWR)"),
            *(
                "whole = open('whole', O_WRONLY | O_TRUNC)",
                "made = open('made', O_WRONLY | O_CREAT | O_EXCL)",
            ),
            *("synced = new('synced', flags=O_EXCL)", "clean = new('clean')"),
            *("put(whole, b'too long')", "ftruncate(whole, 1)"),
            *("all = edit, late, whole, made, synced", "[write(f, b'1') for f in all]"),
        )
        host.restart()
        member.sh("printf two | tee secrets/secret/late secrets/secret/whole")
        host.wait_connected()
        with losses.reconnecting(host):
            member.restart()
        caller.prepare("[write(f, b'2') for f in all]")
        expected = {"edit": "old old12", "late": "old two", "whole": "old two 12", "made": "12"}
        expected |= {"synced": "old old12", "clean": "old"}
        assert caller(*(f"close({name})" for name in expected)) == "ok EAGAIN ok ok ok ok"
        assert {name: " ".join(versions(name)) for name in expected} == expected

        caller.prepare("f = new('sealed')")
        member.aspen("secrets", "seal")
        caller.begin("put(f) or close(f)")
        assert wait_for(lambda: host.member() is None, DEADLINE_S)
        open_secrets(world.cluster)
        assert (caller.result(), versions("sealed")) == ("ok", ["old", "new"])

        caller.prepare("f = new('once')", "put(f)")
        with world.away_after(lambda: caller.begin("fsync(f)"), lambda: "new" in versions("once")):
            member.crash()
        assert (caller.result(), caller("close(f)"), versions("once")) == ("ok", "ok", ["old", "new"])

        caller.prepare("f = new('revoked')", "put(f)")
        member.aspen("client", "revoke", "all")
        assert wait_for(lambda: caller("listdir('.')") == "EACCES", DEADLINE_S)
        host.attach(add_client(member, "all", "all")).wait_connected()
        assert (caller("close(f)"), versions("revoked")) == ("EIO", ["old"])


def test_a_lock_that_is_lost_still_excludes_the_other_processes_of_its_client(world) -> None:
    directory = world.directory()
    reader = world.caller(directory).prepare("f = new('a')", "lockf(f, LOCK_SH, 1)")
    writer = world.caller(directory).prepare("f = open('a', O_RDWR)")
    with losses.reconnecting(world.host):
        world.cluster[1].aspen("client", "evict", "all")
    assert writer("lockf(f, LOCK_EX | LOCK_NB)") == "EAGAIN"
    writer.begin("lockf(f, LOCK_EX)")
    # SQLite goes from a shared range to another, exclusive one, and then writes what it has read before.
    assert reader("lockf(f, LOCK_EX, 1, 5)", "put(f)") == "EIO EIO"
    assert not writer.has_result()
    assert (reader("close(f)"), writer.result(), writer("put(f)", "close(f)")) == ("EIO", "ok", "ok ok")


@pytest.mark.parametrize("tree", ["files", "kv"])
def test_a_program_that_has_lost_its_lock_renames_and_removes_nothing(world, tree) -> None:
    directory = world.directory(tree)
    world.host.sh(f"cd {directory}; mkdir -p app/below; touch a app/a app/b app/below/a")
    caller = world.caller(directory).prepare("f = new('app/lock')", "flock(f, LOCK_EX)")
    assert caller("rename('app/b', 'app/c')") == "ok"
    with losses.reconnecting(world.host):
        world.cluster[1].aspen("client", "evict", "all")
    if tree == "files":
        world.host.aspen("restart")
    assert caller("rename('app/a', 'app/c')", "unlink('app/below/a')", "unlink('a')") == "EIO EIO EIO"
    world.host.sh(f"rm {directory}/app/below/a")
    assert f"has lost its lock on {directory}/app/lock" in str(world.host.call("status")["warnings"])
    assert caller("close(f)", "rename('app/a', 'app/c')") == "ok ok"


@long_only
def test_a_client_reclaims_its_lock_from_a_member_that_has_stood_still_for_too_long() -> None:
    with contextlib.ExitStack() as stack:
        world = World(stack, 3)
        member = world.cluster[world.host.wait_connected()]
        other = next(node for node in world.cluster if node is not member)
        for number, proxy in world.proxies.items():
            proxy.refusing = number != member.number
        caller = world.caller("files").prepare("f = new('a')", "fsync(f)", "flock(f, LOCK_EX)")
        held = other.sh("cat files/a cluster/locks")
        with losses.reconnecting(world.host):
            member.pause()
            assert wait_for(
                lambda: other.sh("cat files/a cluster/locks", check=False) not in ("", held), DEADLINE_S
            )
            member.resume()
        assert caller("put(f)", "fsync(f)", "rename('a', 'b')") == "ok ok ok"
        assert other.sh("flock -n files/b true || echo locked") == "locked\n"


@long_only
def test_a_wider_export_costs_no_lock_and_a_narrower_one_does(world) -> None:
    caller = world.caller(world.directory()).prepare("f = new('a')", "flock(f, LOCK_EX)")
    for more, expected in ((["secrets/secret"], "ok"), ([], "EIO")):
        with losses.reconnecting(world.host):
            make_export(world.cluster[1], "all", "files", "kv", *more, "--replace")
        assert caller("put(f) or fsync(f)") == expected


@long_only
def test_a_lock_and_a_write_outlast_a_sleep_and_a_reboot_of_the_only_member() -> None:
    with contextlib.ExitStack() as stack:
        world = World(stack, 1)
        member, caller = world.cluster[1], world.caller("files")
        caller.prepare("f = new('a')", "flock(f, LOCK_EX)", "put(f)")
        world.host.pause()
        assert wait_for(lambda: not member.figure("clients_sessions"), DEADLINE_S)
        member.stop()
        member.start()
        open_secrets(world.cluster)
        world.host.resume()
        assert caller("get(f)", "put(f)", "fsync(f)") == "new ok ok"
        assert member.sh("flock -n files/a true || echo locked") == "locked\n"
        assert caller("flock(f, LOCK_UN)") == "ok"
        member.sh("flock -n files/a true")


@long_only
def test_a_lock_outlasts_the_power_loss_of_the_only_member_and_a_change_of_its_file() -> None:
    with contextlib.ExitStack() as stack:
        world = World(stack, 1)
        member, caller = world.cluster[1], world.caller("files")
        caller.prepare("f = new('a')", "fsync(f)", "flock(f, LOCK_EX)")
        member.kill()
        world.host.pause()
        member.start()
        open_secrets(world.cluster)
        assert wait_for(lambda: "flock" not in member.sh("cat cluster/locks"), DEADLINE_S)
        member.sh("touch files/a")
        world.host.resume()
        assert caller("put(f)", "fsync(f)") == "ok ok"
        assert member.sh("flock -n files/a true || echo locked") == "locked\n"


@long_only
def test_the_removal_of_a_member_costs_no_lock_and_no_write() -> None:
    with contextlib.ExitStack() as stack:
        world = World(stack, 3)
        caller = world.caller("files").prepare("f = new('a')", "flock(f, LOCK_EX)", "put(f)")
        with losses.reconnecting(world.host):
            world.cluster[2].aspen("member", "remove", "n1")
        assert caller("get(f)", "put(f)", "fsync(f)") == "new ok ok"
        assert world.cluster[2].sh("flock -n files/a true || echo locked") == "locked\n"
