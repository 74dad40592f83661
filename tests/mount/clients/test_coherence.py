"""Coherence with clients among three hosts: the members' tests of coherence, paths and locks, and what only
the caches of clients add.

A usual run has the tests of USUAL. With --long every test runs in every layout, and with
`ASPEN_TEST_LAYOUTS="1 m1 c1 c1,3 c1 m1 c3"` in those.
"""

import os
import re
import shlex
import shutil
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from aspenfs.features.client_mounts.core.protocol import ENTRIES_MAX, NAMES_MAX
from aspenfs.features.client_mounts.service.member.client_cache import INODES_MAX
from tests.support.mount import cases_coherence, cases_locks, cases_paths
from tests.support.mount.calls import Directory
from tests.support.mount.clusters import Cluster
from tests.support.mount.container import MOUNTED, Container
from tests.support.mount.differential import Differential
from tests.support.mount.fleets import LAYOUTS, Fleet, catch_up, catch_up_nth, exporting_cluster
from tests.support.mount.mounting import sleeps_in
from tests.support.mount.scripts import ORPHANS_S, orphans
from tests.support.sizes import sized
from tests.support.waiting import DEADLINE_S, pause, wait_for

pytestmark = pytest.mark.mount
SMALL_LOG = True
STARTS_FIRST = True  # with --long, this file takes most of the run

MORE_ROUNDS: Final = ("1 m1 c1 c1", "3 m2 c1 c2")  # the others keep the usual sizes with --long
USUAL: Final = {
    "1 m1 c1 c1": "every_kind|random_calls|lock_file|closed_anywhere|sqlite|one_name_at_once|inside_a",
}
# The layouts of the tests that do not run in all of them.
ONLY: Final = {
    "close_without_a_quorum": "none: a client waits longer, for another member",
    "was_alone_relies_on_nothing|alone_with_a_network|without_a_network|a_kernel_that": "none: own clusters",
    "synced_waits_for_a_majority": "3 c1 c1 m1",  # the first host is a client of one of three
    "killed_daemon|was_cut_off": "3 c1 c1 m1",  # they wait for the end of the first host's session
    "a_key_is_locked": "(?!.*subtree).*",  # it reads cluster/ on its first host
    "strict_mount_reads": r". .. c.*",  # it mounts its second host again
    # The rest take long.
    "count_under|do_not_hang|git_in_one|after_its_name_went": "1 c1 c1 m1|3 m2 c1 c2",
    "every_kind_of_change|after_a_change_elsewhere": "(?!.*strict).*",  # they test caches, and it has none
    "inside_a_client|large_directory": "1 m1 c1 c1|3 m2 c1 c2",
    "more_names_than_a_member_records|free_their_space": "1 m1 c1 c1",
}
globals().update(
    (name, test)
    for module in (cases_coherence, cases_paths, cases_locks)
    for name, test in vars(module).items()
    if name.startswith("test_")
)


def layouts_of(test: str) -> list[str]:
    if "ASPEN_TEST_LAYOUTS" in os.environ:
        layouts = os.environ["ASPEN_TEST_LAYOUTS"].split(",")
    else:
        layouts = [one for one in LAYOUTS if sized(0, long=1) or re.search(USUAL.get(one, "^$"), test)]
    wanted = next((wanted for tests, wanted in ONLY.items() if re.search(tests, test)), ".*")
    return [layout for layout in layouts if re.fullmatch(wanted, layout)]


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    layouts = layouts_of(metafunc.function.__name__)
    metafunc.parametrize(
        "fleet", layouts, indirect=True, scope="module", ids=lambda one: one.replace(" ", "-")
    )


@pytest.fixture(scope="module")
def clusters() -> Iterator[dict[int, Cluster]]:
    """By their size; each is made when a layout first needs it."""
    made: dict[int, Cluster] = {}
    yield made
    for cluster in made.values():
        cluster.close()


@pytest.fixture(scope="module")
def fleet(clusters: dict[int, Cluster], request: pytest.FixtureRequest) -> Iterator[Fleet]:
    size, hosts = int(request.param[0]), request.param[2:]
    if size not in clusters:
        clusters[size] = exporting_cluster(size, mode="mixed")
    with Fleet(clusters[size], hosts) as fleet:
        yield fleet


@pytest.fixture
def cluster(fleet: Fleet, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    """The fleet, with a deadline for this test; afterwards it is mended and emptied."""
    if request.node.callspec.params["fleet"] not in MORE_ROUNDS:
        monkeypatch.delenv("ASPEN_TEST_LONG", raising=False)
    fleet.extend()
    yield fleet
    fleet.extend()
    fleet.revive()
    fleet.wait_healthy()
    fleet.empty()
    fleet.rest()
    for host in (*fleet.members, *fleet.clients):
        assert not re.findall(r"^.*\nTraceback", host.new_log(), re.MULTILINE)


# --- invalidations ---

CHANGES: Final = (
    "mkdir -p d/e; echo one > d/f; echo two > g; ln -s g link",
    "echo more >> g",
    "printf X | dd of=g conv=notrunc status=none",
    "echo new > g",
    ": > d/f",
    "truncate -s 9000 g",
    "chmod 600 g; chmod 700 d",
    "touch -d @1000000000 g d",
    f"{shlex.quote(sys.executable)} -Sc 'import os; os.setxattr(4, \"user.a\", bytes(1))' 4< g",
    f"{shlex.quote(sys.executable)} -Sc 'import mmap; m = mmap.mmap(4, 4); m[0] = 33; m.flush()' 4<> g",
    "cp g d/f",
    "mv g d/e/h",
    "mv d/f d/e/h",
    "mv d/e e",
    "ln -sfn e link",
    "rm e/h",
    "rmdir e",
)
CHANGES_OF: Final = {
    "files": (
        "echo a > a; ln a d/b",
        "fallocate -l 5000 a",
        "fallocate -p -l 1 a",
        "echo c > c; mv c a",
        "rm d/b",
    ),
    "kv": (
        "put a/b/c 1",
        "put a 2",
        "rm a/b/c",
        "put a/d 3",
        "delete a/d",
        "put i/j/k 4",
        "mv i/j/k k",
        "put k 5",
    ),
}


def status_of(path: Path) -> object:
    try:
        status = path.lstat()
    except FileNotFoundError, NotADirectoryError:
        return None
    # Each member has its own times for a directory of kv/.
    times = (
        ()
        if "kv" in path.parts and stat.S_ISDIR(status.st_mode)
        else (status.st_mtime_ns, status.st_ctime_ns)
    )
    return status.st_mode, status.st_nlink, status.st_size, times


def shown(top: Path, names: set[Path]) -> list[object]:
    """The status of these names, and then all that is below a directory. It fills the caches."""
    found: list[object] = [(name, status_of(top / name)) for name in sorted(names)]  # an open would renew it
    for path in sorted(top.rglob("*")):
        content = path.readlink() if path.is_symlink() else path.read_bytes() if path.is_file() else None
        found.append((path.relative_to(top), status_of(path), content))
    return found


@pytest.mark.parametrize("tree", ["files", "kv"])
def test_every_kind_of_change_reaches_the_caches_of_the_other_hosts(cluster: Fleet, tree: str) -> None:
    """They look before their caches expire, so only an invalidation can tell them."""
    for turn, changer in list(enumerate(cluster))[sized(2, long=0) :]:
        tops = [host.mountpoint / tree / str(turn) for host in cluster]
        tops[turn].mkdir()
        names = {Path()}
        for change in (*CHANGES, *CHANGES_OF[tree]):
            verb, *words = change.split()
            if verb in ("put", "delete"):
                if cluster.clients[0].subtree:
                    break
                changer.aspen("kv", verb, f"{turn}/{words[0]}", *words[1:])
            else:
                subprocess.run(["bash", "-ec", change], cwd=tops[turn], check=True, timeout=DEADLINE_S)
            if changer.is_nowsync:
                changer.call("sync")  # invalidations follow the commit, for which it has not waited
            for host in cluster:
                catch_up(host)
            first, *others = (shown(top, names) for top in tops)
            names |= {path.relative_to(tops[turn]) for path in tops[turn].rglob("*")}
            assert others == [first, first], (changer, change)


def test_random_calls_on_all_hosts_have_the_outcomes_of_ext4(cluster: Fleet, ext4: Path) -> None:
    """Longer: `tools/stress posix --nodes 3 --hosts "m1 c1 c3"`."""
    seed = len(os.listdir(ext4))
    right = ext4 / f"random-clients-{seed}/in"
    first, *others = (host.mountpoint / "files/random/in" for host in cluster)
    before = os.umask(0o022)
    try:
        for place in (right, first):
            place.mkdir(parents=True)
        waits = partial(catch_up_nth, cluster.hosts)
        Differential(right, first, seed, others, clients=True, catch_up=waits).run(sized(300, long=750))
    finally:
        os.umask(before)


@pytest.mark.parametrize("tree", ["files", "kv"])
def test_hosts_that_create_one_name_at_once_all_get_that_file(cluster: Fleet, tree: str) -> None:
    def append(path: Path) -> None:
        with path.open("a") as file:
            file.write("x")

    for number in range(sized(20, long=100)):
        paths = [host.mountpoint / tree / str(number) for host in cluster]
        cases_coherence.at_once(*(partial(append, path) for path in paths))
        assert [path.read_text() for path in paths] == ["xxx"] * 3


def test_files_that_a_client_has_just_read_free_their_space_when_removed(cluster: Fleet) -> None:
    """A client reports such closes with its pings, so the removals are spread over the time between two."""
    member, client = cluster.members[1], cluster.clients[0]
    there, here = ([host.mountpoint / f"files/{n}" for n in range(40)] for host in (member, client))
    for number in range(40):
        there[number].write_text("x")
        here[number].stat()  # from now on it counts as unused, and after a second the client may forget it
        if number >= 8:
            assert here[number - 8].read_text() == "x"
            there[number - 8].unlink()
        pause(0.1)
    assert wait_for(lambda: orphans(member) == 0, ORPHANS_S)


# --- large directories ---


def check_large_directory(cluster: Fleet, count: int) -> None:
    """Lists a directory while another host changes it, and removes it."""
    maker, reader, changer = cluster
    for host in (*cluster.members, *cluster.clients):
        host.extend(host.deadline_s + 0.15 * count)  # a name takes up to 0.09 s in a busy release check
    made, read, changed = (f"{host.mountpoint}/files/large/" for host in (maker, reader, changer))
    os.mkdir(made)
    names = {f"name-{number}" for number in range(count)}
    for name in names:
        os.mknod(made + name)
    with os.scandir(read) as entries:
        assert {entry.name: entry.stat().st_size for entry in entries} == dict.fromkeys(names, 0)
    assert set(os.listdir(changed)) == names
    removed, added, seen = {"name-0"}, set[str](), list[str]()
    os.unlink(changed + "name-0")  # else the kernel reads its cached listing
    with Directory(read) as directory:
        while (entry := directory.read()) is not None:
            seen.append(entry.name.decode())
            if not len(seen) % (count // 20):
                victim, new = f"name-{len(seen) - 1}", f"new-{len(seen)}"
                os.rename(changed + victim, changed + new)
                removed.add(victim)
                added.add(new)
    assert len(seen) == len(set(seen))
    assert names - removed <= set(seen) <= names | added | {".", ".."}
    assert set(os.listdir(read)) == names - removed | added
    # The member may have stopped recording the first of these for the reader.
    for name in sorted(names - removed)[:: count // 20]:
        Path(changed + name).write_text(name)
        assert Path(read + name).read_text() == name
    shutil.rmtree(read)
    assert not os.listdir(changer.mountpoint / "files")


@pytest.mark.timeout(600)
@pytest.mark.parametrize("count", [ENTRIES_MAX + 44, NAMES_MAX + 52][: sized(1, long=2)])
def test_a_large_directory_is_listed_while_another_client_changes_it(cluster: Fleet, count: int) -> None:
    check_large_directory(cluster, count)


@pytest.mark.timeout(3000)
def test_a_client_lists_more_names_than_a_member_records(cluster: Fleet) -> None:
    check_large_directory(cluster, INODES_MAX + 616)


# --- what depends on the kernel's names ---


def test_mounts_and_working_directories_inside_a_client_outlast_its_connection(cluster: Fleet) -> None:
    other, client = cluster[1], cluster.clients[0]
    container = Container(client, "inside")
    script = """
def steps():
    os.chdir('inside')
    while True:
        yield os.getcwd(), open('other').read()
"""
    breaks = {
        "none": lambda: None,
        "evicted": lambda: client.served_by.aspen("client", "evict", client.name),
        "member restarted": client.served_by.restart,
        "client restarted": client.restart,
        "client crashed": client.crash,
    }
    try:
        with cases_coherence.holding(client, script) as step:
            for name, cause in breaks.items():
                cause()
                other.sh(f"cd files/inside; printf '{name}' > new; mv new other")
                assert eval(step()) == (f"{client.mountpoint}/files/inside", name)
                assert container.look() == MOUNTED, name
        other.sh("rm -r files/inside")
        cluster.wait_for(lambda: "No such file" in container.look())
    finally:
        container.close()


def test_a_name_that_a_crashed_daemon_has_given_is_checked_inside_a_client(cluster: Fleet) -> None:
    client = cluster.clients[0]
    there, here = (one.mountpoint / "files/crashed" for one in (cluster[1], client))
    there.write_text("old")
    there.with_name("next").write_text("new")
    with ThreadPoolExecutor(1) as pool, here.open():
        here.stat()
        os.kill(client.pid, signal.SIGSTOP)
        try:
            there.with_name("next").rename(there)
            reading = pool.submit(here.read_text)
        finally:
            client.crash()
        assert reading.result() == "new"


@pytest.mark.parametrize("tree", ["files", "kv"])
def test_a_name_replaced_between_two_connections_is_never_absent_inside_a_client(
    cluster: Fleet, tree: str
) -> None:
    client = cluster.clients[0]
    there, here = (one.mountpoint / tree / "between" for one in (cluster[1], client))
    there.write_text("old")
    there.with_name("next").write_text("newer")
    directory = os.open(here.parent, os.O_PATH)
    here.stat()
    os.kill(client.pid, signal.SIGSTOP)
    try:
        words = ["stat", "--cached=never", "--format=%s", f"/dev/fd/{directory}/between"]
        asking = subprocess.Popen(words, stdout=subprocess.PIPE, pass_fds=[directory])
        assert wait_for(lambda: sleeps_in(asking.pid, "request_wait_answer"))
        client.served_by.aspen("client", "evict", client.name)
        there.with_name("next").rename(there)
        assert wait_for(lambda: not orphans(client.served_by), ORPHANS_S)
        pause(1)  # until the attributes in the client's daemon have expired
    finally:
        os.close(directory)
        os.kill(client.pid, signal.SIGCONT)
    assert asking.communicate()[0] == b"5\n"


for _name in [name for name in globals() if name.startswith("test_") and not layouts_of(name)]:
    if callable(globals()[_name]):
        del globals()[_name]  # pytest would report it as skipped
