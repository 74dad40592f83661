"""SQLite and mappings on a member and a client that have lost their locks. The cases share one pause."""

import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from itertools import product

import pytest

from tests.support.mount.cases_locks import says
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import usable_network
from tests.support.sizes import cases

pytestmark = [pytest.mark.mount, pytest.mark.timeout(400)]

# Evaluates each line, and prints its value or "failed".
PROGRAM = """
import fcntl, mmap, os, sqlite3, sys
path = sys.argv[1]
db = sqlite3.connect(path, isolation_level=None, timeout=0) if path.endswith(".db") else None
def sql(text):
    return [db.execute(one).fetchall() for one in text.split(";")][-1]
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except (OSError, sqlite3.OperationalError) as error:
        print(path, repr(error), file=sys.stderr)
        print("failed", flush=True)
"""
ROWS = "with c(n) as (values (1) union all select n + 1 from c limit 50) select {}, randomblob(1000) from c"
WAITS = "pragma busy_timeout = 40000"
LOCKS = "fcntl.lockf(f := os.open(path, os.O_RDWR), fcntl.LOCK_EX)"
WAL_PLACES = cases("files/member", "kv/client", long=["files/client", "kv/member"])
SECRETS = cases("secrets/secret/member", long=["secrets/secret/client", "secrets/keys/plain/member"])
PLACES = [*WAL_PLACES, *SECRETS]
# How the kernel of a single node has come by the name of a journal that is opened before others join.
EARLY = {
    "files/created/alone": "",
    "files/renamed/alone": "cp open.db-journal new; mv new open.db-journal",
    "kv/renamed/alone": "cp open.db-journal new; mv new open.db-journal",
    "files/linked/alone": "cp open.db-journal new; rm open.db-journal; ln new open.db-journal",
}
BEGUN = {
    "reader.db": ("delete", "begin; select count(*) from t"),
    "journal.db": ("delete", "select sum(length(v)) from t; begin exclusive"),
    "open.db": ("persist", "begin; insert into t values (1, 1)"),
    "idle.db": ("wal", "select 1"),
    "writer.db": ("wal", f"pragma cache_size = 5; begin; insert into t {ROWS.format(1)}"),
}


def start(stack, place, name):
    """Each program has its own process group, since a lost lock stops all of that."""
    (home := place / name).mkdir(parents=True, exist_ok=True)
    command = [sys.executable, "-c", PROGRAM, home / name]
    process = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, process_group=0
    )
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def sql(process, text):
    return says(process, f"sql({text!r})")


def once(place, name, text):
    with ExitStack() as stack:
        result = sql(process := start(stack, place, name), text)
        process.communicate("db.close()\n")
        return result


def insert(item):
    return f"insert into t {ROWS.format(item)}"


def made(mode):
    return f"pragma journal_mode = {mode}; create table t (item, v); {insert(0)}"


def check_stored(place, name, results):
    """`results` has what the commit of each item has printed."""
    assert once(place, name, "pragma integrity_check") == "[('ok',)]"
    for item in [0, *(item for item, result in results.items() if result == "[]")]:
        assert once(place, name, f"select count(*) from t where item = {item}") == "[(50,)]", item


def begin(stack, host, at):
    programs = {}
    for name, (mode, text) in BEGUN.items():
        if mode != "wal" or at in WAL_PLACES:
            programs[name] = start(stack, host.mountpoint / at, name)
            assert sql(programs[name], f"{made(mode)}; {text}").startswith("[")
    programs["duck"] = start(stack, host.mountpoint / at, "duck")
    assert says(programs["duck"], f"open(path, 'w').close(), {LOCKS}") == "(None, None)"
    return programs


def spill(stack, place, name):
    """Commits, and leaves a transaction open that can only be undone from its journal."""
    program, update = start(stack, place, name), "pragma cache_size = 5; begin; update t set item = 9"
    assert sql(program, f"pragma journal_mode = persist; {WAITS}; {insert(2)}; {update}") == "[]"
    return program


@pytest.fixture(scope="module")
def paused():
    """Yields the hosts that have lost their locks, another one, and the programs of each place."""
    with Cluster(3, network=usable_network(4), deadline_s=400) as cluster, ExitStack() as stack:
        node, other, third = cluster
        node.init()
        for at, script in EARLY.items():
            assert once(node.mountpoint / at, "open.db", made("persist")) == "[]"
            node.sh(f"cd {at}/open.db; {script}")
        node.crash()
        programs = {at: {"open.db": start(stack, node.mountpoint / at, "open.db")} for at in EARLY}
        for early in programs.values():
            assert sql(early["open.db"], f"pragma journal_mode = persist; {BEGUN['open.db'][1]}") == "[]"
        for one in other, third:
            one.join(cluster.ticket())
        cluster.wait_healthy()
        open_secrets(cluster)
        client = stack.enter_context(closing(ClientHost(4, cluster.network, deadline_s=400)))
        make_export(other)
        client.attach(add_client(other, "all", "client", other))
        hosts = {"alone": node, "member": node, "client": client}
        programs |= {at: begin(stack, hosts[at.split("/")[-1]], at) for at in PLACES}
        programs["mapped"] = start(stack, node.mountpoint / "files", "mapped")
        node.sh("head -c 16384 /dev/zero | tr '\\0' a > files/mapped/mapped")
        opening = f"{LOCKS}, (m := mmap.mmap(f, 0))[:1]"
        assert says(programs["mapped"], opening) == "(None, b'a')"
        with ExitStack() as pause:
            for one in node, client:
                one.pause()
                pause.callback(one.resume)
            taker = start(stack, other.mountpoint / "files", "mapped")
            assert says(taker, f"{opening}, os.close(f)") == "(None, b'a', None)"
            for at in *EARLY, *PLACES:
                programs[at]["spilled"] = spill(stack, other.mountpoint / at, "open.db")
            for at in PLACES:
                taker = start(stack, other.mountpoint / at, "duck")
                assert says(taker, f"{LOCKS}, os.close(f)") == "(None, None)"
            for at, name in product(PLACES, ["reader.db", "journal.db"]):
                assert once(other.mountpoint / at, name, f"{WAITS}; {insert(2)}") == "[]"
        probe = "flock -n files/probe echo back"
        cluster.wait_for(lambda: all(one.sh(probe, check=False) == "back\n" for one in (node, client)))
        for at in *EARLY, *PLACES:  # now, since the early ones stop all removals in their tree
            late = programs[at]["open.db"]
            assert sql(late, "update t set item = 1; commit") == "failed"
            late.communicate("db.close()\n")
        yield hosts, other, programs


@pytest.fixture
def scene(paused, place):
    hosts, other, programs = paused
    return hosts[place.split("/")[-1]].mountpoint / place, other.mountpoint / place, programs[place]


@pytest.mark.parametrize("place", PLACES)
def test_a_reader_does_not_become_a_writer_after_another_hosts_commit(scene, place):
    own, other, programs = scene
    reader = programs["reader.db"]
    results = {1: sql(reader, f"{insert(1)}; commit"), 2: "[]"}
    sql(reader, "rollback")
    check_stored(other, "reader.db", results)
    if place == "secrets/secret/client":  # its draft is lost with the lock
        assert says(reader, "db.close(), (db := sqlite3.connect(path, isolation_level=None))") != "failed"
    assert sql(reader, insert(3)) == "[]"
    check_stored(own, "reader.db", {3: "[]"})


@pytest.mark.parametrize("place", PLACES)
def test_a_late_journal_does_not_roll_another_hosts_commit_back(scene):
    _, other, programs = scene
    assert sql(programs["journal.db"], "update t set item = 1 where rowid = 50; commit") == "failed"
    programs["journal.db"].communicate("db.close()\n")
    check_stored(other, "journal.db", {2: "[]"})


@pytest.mark.parametrize("place", [*PLACES, *EARLY])
def test_an_open_journal_does_not_overwrite_that_of_another_host(scene):
    _, other, programs = scene
    assert sql(programs["spilled"], "rollback") == "[]"
    check_stored(other, "open.db", {2: "[]"})


@pytest.mark.parametrize("place", WAL_PLACES)
def test_another_process_does_not_delete_the_log_of_an_idle_connection(scene):
    own, other, programs = scene
    results = {2: once(own, "idle.db", insert(2)), 1: sql(programs["idle.db"], insert(1))}
    assert results == {1: "[]", 2: "[]"}  # its host has reclaimed the locks that nobody took
    programs["idle.db"].communicate("os._exit(0)\n")
    assert once(own, "idle.db", insert(3)) == "[]"
    check_stored(other, "idle.db", results | {3: "[]"})


@pytest.mark.parametrize("place", WAL_PLACES)
def test_another_process_does_not_write_beside_a_transaction(scene):
    own, other, programs = scene
    results = {2: once(own, "writer.db", insert(2)), 1: sql(programs["writer.db"], "commit")}
    programs["writer.db"].communicate("db.close()\n")
    check_stored(other, "writer.db", results)


@pytest.mark.parametrize("place", PLACES)
def test_duckdb_cannot_begin_a_log_after_another_host_has_had_its_database(scene):
    """DuckDB opens and locks its log at the first commit after a checkpoint."""
    program, opening = scene[2]["duck"], "open(path + '.wal', 'a').close()"
    assert says(program, opening) == "failed"
    assert says(program, f"os.close(f), {LOCKS}, {opening}") == "(None, None, None)"


def test_a_single_node_has_wal_mode_for_one_connection_to_a_secret():
    with Cluster(1) as cluster, ExitStack() as stack:
        open_secrets(cluster.start())
        first = start(stack, place := cluster[1].mountpoint / "secrets/secret", "a.db")
        assert sql(first, made("wal")) == "[]"
        assert once(place, "a.db", insert(2)) == "failed"
        assert says(first, f"sqlite3.connect(path, isolation_level=None).execute({insert(2)!r})") == "failed"
        for _ in range(2):
            assert once(place, "a.db", "select count(*) from t") == "failed"
        assert sql(start(stack, cluster[1].mountpoint / "kv", "b.db"), made("wal")) == "[]"
        assert once(place.with_name("keys"), "b.db", insert(1)) == "failed"
        assert sql(first, insert(1)) == "[]"
        first.kill()
        first.wait()
        assert once(place, "a.db", insert(3)) == "[]"
        check_stored(place, "a.db", {1: "[]", 3: "[]"})


@pytest.mark.parametrize("place", SECRETS)
@pytest.mark.parametrize("locking", ["normal", "exclusive"])
def test_wal_mode_is_refused_for_a_secret_and_can_be_undone(scene, locking, tmp_path):
    (own, other, _), name = scene, f"{locking}.db"
    assert once(own, name, made("delete")) == "[]"
    assert (
        once(own, name, f"pragma locking_mode = {locking}; pragma journal_mode = wal; {insert(1)}")
        == "failed"
    )
    shutil.copytree(own / name, tmp_path / name)
    assert once(tmp_path, name, "pragma journal_mode = delete") == "[('delete',)]"
    shutil.copyfile(tmp_path / name / name, own / name / name)
    check_stored(other, name, {})
    script = f"flock {name} sh -c 'echo text > {name}-wal; cat {name}-wal'"
    assert subprocess.check_output(["sh", "-c", f"cd {own / name}; {script}"]) == b"text\n"


def test_a_mapping_does_not_go_back_in_time_after_a_refused_write_back(paused):
    hosts, _, programs = paused
    node, program = hosts["member"], programs["mapped"]
    assert says(program, "m.write(b'b' * 8192), m.flush()") == "failed"
    assert says(program, "fcntl.lockf(f, fcntl.LOCK_EX), m.seek(0), m.write(b'c'), m.flush()") != "failed"
    node.crash()
    assert says(program, "m.madvise(mmap.MADV_DONTNEED), os.posix_fadvise(f, 0, 0, os.POSIX_FADV_DONTNEED)")
    assert says(program, "m[:2], m[-1:]") == "(b'cb', b'a')"
    assert says(program, "m[4096:4097]") == ""
    assert program.wait() == -signal.SIGBUS
    assert node.sh("tr -s ab < files/mapped/mapped") == "cba"
