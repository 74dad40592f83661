"""SQLite and mappings on a member that has lost its locks. The cases share one pause of its daemon."""

import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.mount.cases_locks import says
from tests.support.mount.clusters import Cluster

pytestmark = [pytest.mark.mount, pytest.mark.timeout(300)]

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


def start(stack, node, name):
    """Each file has its own directory, since a lost lock also stops the removals beside it."""
    (home := node.mountpoint / "files" / name).mkdir(exist_ok=True)
    command = [sys.executable, "-c", PROGRAM, home / name]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def sql(process, text):
    return says(process, f"sql({text!r})")


def once(node, name, text):
    with ExitStack() as stack:
        result = sql(process := start(stack, node, name), text)
        process.communicate("db.close()\n")
        return result


def insert(item):
    return f"insert into t {ROWS.format(item)}"


def check_stored(node, name, results):
    """`results` has what the commit of each item has printed."""
    assert once(node, name, "pragma integrity_check") == "[('ok',)]"
    for item in [0, *(item for item, result in results.items() if result == "[]")]:
        assert once(node, name, f"select count(*) from t where item = {item}") == "[(50,)]", item


@pytest.fixture(scope="module")
def scene():
    with Cluster(3, deadline_s=300) as cluster, ExitStack() as stack:
        other, node, _ = cluster.start()
        begun = {
            "reader.db": ("delete", "begin; select count(*) from t"),
            "journal.db": ("delete", "select sum(length(v)) from t; begin exclusive"),
            "open.db": ("persist", "begin; insert into t values (1, 1)"),
            "idle.db": ("wal", "select 1"),
            "writer.db": ("wal", f"pragma cache_size = 5; begin; {insert(1)}"),
        }
        programs = {name: start(stack, node, name) for name in (*begun, "mapped")}
        for name, (mode, text) in begun.items():
            made = f"pragma journal_mode = {mode}; create table t (item, v); {insert(0)}; {text}"
            assert sql(programs[name], made).startswith("[")
        node.sh("head -c 16384 /dev/zero | tr '\\0' a > files/mapped/mapped")
        opening = "fcntl.lockf(f := os.open(path, os.O_RDWR), fcntl.LOCK_EX), (m := mmap.mmap(f, 0))[:1]"
        assert says(programs["mapped"], opening) == "(None, b'a')"
        node.pause()
        try:
            assert says(start(stack, other, "mapped"), f"{opening}, os.close(f)") == "(None, b'a', None)"
            assert once(other, "reader.db", insert(2)) == once(other, "journal.db", insert(2)) == "[]"
            programs["spilled"] = start(stack, other, "open.db")
            spill = "pragma cache_size = 5; begin; update t set item = 9"
            assert sql(programs["spilled"], f"pragma journal_mode = persist; {insert(2)}; {spill}") == "[]"
        finally:
            node.resume()
        cluster.wait_for(lambda: node.sh("flock -n files/probe echo back || true") == "back\n")
        yield node, other, programs


def test_a_reader_does_not_become_a_writer_after_another_hosts_commit(scene):
    node, other, programs = scene
    reader = programs["reader.db"]
    results = {1: sql(reader, f"{insert(1)}; commit"), 2: "[]"}
    sql(reader, "rollback")
    check_stored(other, "reader.db", results)
    assert sql(reader, insert(3)) == "[]"
    check_stored(node, "reader.db", {3: "[]"})


def test_a_late_journal_does_not_roll_another_hosts_commit_back(scene):
    _, other, programs = scene
    assert sql(programs["journal.db"], "update t set item = 1 where rowid = 50; commit") == "failed"
    programs["journal.db"].communicate("db.close()\n")
    check_stored(other, "journal.db", {2: "[]"})


def test_an_open_journal_does_not_overwrite_that_of_another_host(scene):
    _, other, programs = scene
    assert sql(programs["open.db"], "update t set item = 1; commit") == "failed"
    programs["open.db"].communicate("db.close()\n")
    assert sql(programs["spilled"], "rollback") == "[]"
    check_stored(other, "open.db", {2: "[]"})


def test_another_process_does_not_delete_the_log_of_an_idle_connection(scene):
    node, other, programs = scene
    assert once(node, "idle.db", insert(2)) == "failed"
    results = {1: sql(programs["idle.db"], insert(1))}
    programs["idle.db"].communicate("os._exit(0)\n")
    assert once(node, "idle.db", insert(3)) == "[]"
    check_stored(other, "idle.db", results | {3: "[]"})


def test_another_process_does_not_write_beside_a_transaction(scene):
    node, other, programs = scene
    results = {2: once(node, "writer.db", insert(2)), 1: sql(programs["writer.db"], "commit")}
    programs["writer.db"].communicate("db.close()\n")
    check_stored(other, "writer.db", results)


def test_a_mapping_does_not_go_back_in_time_after_a_refused_write_back(scene):
    node, _, programs = scene
    program = programs["mapped"]
    assert says(program, "m.write(b'b' * 8192), m.flush()") == "failed"
    assert says(program, "fcntl.lockf(f, fcntl.LOCK_EX), m.seek(0), m.write(b'c'), m.flush()") != "failed"
    node.crash()
    assert says(program, "m.madvise(mmap.MADV_DONTNEED), os.posix_fadvise(f, 0, 0, os.POSIX_FADV_DONTNEED)")
    assert says(program, "m[:2], m[-1:]") == "(b'cb', b'a')"
    assert says(program, "m[4096:4097]") == ""
    assert program.wait() == -signal.SIGBUS
    assert node.sh("tr -s ab < files/mapped/mapped") == "cba"
