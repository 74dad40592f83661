"""`aspen watch` and cluster/stream on real mounts."""

import contextlib
import json
import os
import select
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from aspenfs import errors
from aspenfs.cli.aspen import aspen
from aspenfs.client.connection import ControlClient
from aspenfs.features.events.core.envelope import StreamPosition
from aspenfs.fuse import mounts
from tests.support.forge.gits import commit, git, make
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN, Mount, alive
from tests.support.waiting import DEADLINE_S, wait_for

ANN = 41234


@pytest.fixture(scope="module")
def started() -> Iterator[Mount]:
    """Not the mount that all tests share: its journal would go on running."""
    with contextlib.closing(Mount()) as mount:
        yield mount.start()


@pytest.fixture
def mount(started: Mount) -> Iterator[Mount]:
    started.extend()
    yield started
    started.assert_healthy()


def says(mount: Mount, line: str, code: int = 0, typed: str | None = None) -> str:
    result = CliRunner().invoke(
        aspen, ["--state-dir", str(mount.state), *line.split()], input=typed, catch_exceptions=False
    )
    assert result.exit_code == code, result.output
    return result.output


def sh(mount: Mount, script: str) -> None:
    subprocess.run(["bash", "-ec", script], cwd=mount.mountpoint, check=True, timeout=DEADLINE_S, umask=0o022)


def now(mount: Mount) -> StreamPosition:
    with ControlClient(str(mount.state / "ctl.sock")) as client:
        return StreamPosition(*next(client.events("", [], None))["position"])


def since(mount: Mount, position: StreamPosition, prefix: str) -> list[Any]:
    """All events up to now."""
    found = []
    with ControlClient(str(mount.state / "ctl.sock")) as client:
        end = client.txn([], [{"op": "put", "key": b"end", "value": b""}]).result["revision"]
        for item in client.events(prefix, [], position):
            found += item["events"]
            if item["position"][0] > end:
                break
    return found


def lines(events: list[Any]) -> list[str]:
    return [f"{event['type']} {event['subject']}" for event in events]


@contextlib.contextmanager
def running(*command: Any, stdout: Any = subprocess.PIPE) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdout=stdout, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def waiting_reader(mount: Mount) -> Iterator[subprocess.Popen[bytes]]:
    """cat(1), after it has read an event."""
    with running("cat", mount.mountpoint / "cluster/stream") as cat:

        def has_printed() -> bool:
            says(mount, "kv put hello world")
            assert cat.stdout is not None
            return bool(select.select([cat.stdout], [], [], 0.1)[0])

        assert wait_for(has_printed, 30)
        assert wait_for(lambda: ") S " in Path(f"/proc/{cat.pid}/stat").read_text(), 30)
        yield cat


def test_events_of_files_have_the_paths_of_their_time(mount: Mount) -> None:
    sh(mount, "mkdir -p files/d/e; echo old > files/d/e/old")
    start = now(mount)
    sh(
        mount,
        """cd files; echo more >> d/e/old; cat d/e/old; mv d x; chmod 600 x/e/old; echo 1 > $'\\xff'
                 mv $'\\xff' x/e/old; ln x/e/old link; truncate -s 9 link; touch link; rm -r x
                 exec 3>> link; rm link; echo nameless >&3""",
    )
    events = since(mount, start, "files/")
    assert [line.replace("files/", "").removeprefix("files.") for line in lines(events)] == [
        "write d/e/old",
        "rename x",
        "attributes x/e/old",
        r"create \xff",
        r"write \xff",
        "rename x/e/old",
        "create link",
        "write link",
        "attributes link",
        "unlink x/e/old",
        "unlink x/e",
        "unlink x",
        "unlink link",
    ]
    assert events[1]["data"] == {"path": "x", "old_path": "d", "kind": "directory"}
    assert (events[2]["data"]["changed"], events[2]["data"]["mode"]) == (["mode"], "0600")
    assert since(mount, start, "files/d/e/") == events[:2]
    assert events[7] in since(mount, start, "files/x/e/old")


def test_a_path_that_is_cut_does_not_pass_for_another(mount: Mount) -> None:
    folder = os.open(mount.mountpoint / "files", os.O_PATH)
    for depth in range(2049):
        if depth == 2047:
            start = now(mount)
        os.mkdir("z", dir_fd=folder)
        above, folder = folder, os.open("z", os.O_PATH, dir_fd=folder)
        os.close(above)
    os.close(folder)
    whole, cut = (event["data"] for event in since(mount, start, "files/"))
    assert cut == {"path": "/" + whole["path"], "kind": "directory", "truncated": True}


def test_events_of_secrets_have_names_and_versions_and_no_values(mount: Mount) -> None:
    start = now(mount)
    [share] = json.loads(says(mount, "secrets init --shares 1 --threshold 1 --json"))["keys_base64"]
    sh(mount, "echo hunter2 > secrets/secret/db; echo hunter3 > secrets/secret/db; rm secrets/secret/db")
    events = since(mount, start, "secrets/secret/")
    assert lines(events) == [f"secrets.{one} secrets/secret/db" for one in ("write", "write", "metadata")]
    assert [event["data"].get("version") for event in events] == [1, 2, None]
    assert "hunter" not in json.dumps(events)
    start = now(mount)
    sh(mount, "echo hunter4 > secrets/secret/db")
    says(mount, "secrets seal")
    [sealed] = since(mount, start, "secrets/secret/")
    assert sealed["data"] == {**events[0]["data"], "mount": None, "version": 3}
    says(mount, "secrets unseal", typed=share)


def test_events_of_a_repository_outlast_it(mount: Mount) -> None:
    start = now(mount)
    bare, work = says(mount, f"forge create site --writer {ANN}").strip(), make(mount.base / "site")
    git(work, "push", bare, "main")
    old, new = git(work, "rev-parse", "HEAD"), commit(work, "g", "text")
    git(work, "push", bare, "HEAD:refs/for/main")
    for line in (
        f"review approve site 1 --as {ANN}",
        "patch merge site 1",
        "issue create site Broken",
        "forge rename site web",
        "issue comment web 2 -m Hi",
        "forge delete web --yes",
    ):
        says(mount, line)
    assert [line for line in lines(since(mount, start, "forge/")) if "ref_update" not in line] == [
        "forge.repository.created forge/site",
        "forge.patch.opened forge/site/patches/1",
        "forge.review.approved forge/site/patches/1",
        "forge.patch.merged forge/site/patches/1",
        "forge.issue.opened forge/site/issues/2",
        "forge.repository.renamed forge/web",
        "forge.issue.commented forge/web/issues/2",
        "forge.repository.deleted forge/web",
    ]
    options = f"--type forge.ref_* --from-revision {start[0]} --count 2 --json"
    pushed, merged = map(json.loads, says(mount, f"watch forge/site/refs/heads/ {options}").splitlines())
    main = {"repository": "site", "ref": "refs/heads/main", "user": "root"}
    assert pushed["data"] == {**main, "old": None, "new": old}
    assert merged["data"] == {**main, "old": old, "new": new}


def test_the_command_names_what_is_wrong_and_keeps_text_harmless(mount: Mount) -> None:
    revision, _ = now(mount)
    says(mount, "kv put a\x1b[2J b\x9b")
    shown = says(mount, f"watch kv/a\x1b --from-revision {revision} --count 1")
    assert shown.endswith('.0 kv.write kv/a\\x1b[2J version=1 size=3 value="b\\x9b"\n')
    assert "never recorded" in says(mount, "watch --from-revision 1", 1)
    assert "the newest is" in says(mount, "watch --from-revision 99999999", 1)
    assert "use kv.write" in says(mount, "watch --type kv.put", 1)
    assert "that begins with" in says(mount, "watch app/", 2)
    assert "id of an event" in says(mount, "watch --after 7", 2)
    for params in ({"position": [1, -1]}, {"position": "ab"}, {"types": [1]}, {"prefix": b""}):
        with ControlClient(str(mount.state / "ctl.sock")) as client, pytest.raises(errors.InvalidArgument):
            client.call("events.watch", **params)


def test_the_stream_can_be_polled(mount: Mount) -> None:
    with open(mount.mountpoint / "cluster/stream", "rb", 0) as stream, select.epoll() as edges:
        os.set_blocking(stream.fileno(), False)
        edges.register(stream, select.EPOLLIN | select.EPOLLET)
        assert not select.select([stream], [], [], 0)[0]
        for value in "123":
            assert stream.read(9) is None
            says(mount, f"kv put polled {value}")
            assert edges.poll(30)
            assert json.loads(stream.read(9) + stream.read(9999))["data"]["value"] == value
        assert not stream.seekable()
    with open(mount.mountpoint / "kv/polled", "r+b") as plain:
        assert select.select([plain], [plain], [], 0) == ([plain], [plain], [])


def test_a_signal_ends_a_waiting_read(mount: Mount) -> None:
    with waiting_reader(mount) as cat:
        cat.terminate()
        assert cat.wait(30) == -signal.SIGTERM
    assert wait_for(
        lambda: "aspen_cluster_watchers 0" in (mount.mountpoint / "cluster/metrics").read_text(), 30
    )


def test_other_users_get_no_events_and_a_reader_does_not_keep_the_daemon() -> None:
    with contextlib.closing(Mount(f"uid={ANN}")) as mount:
        mount.start()
        assert "stream" not in os.listdir(mount.mountpoint / "cluster")
        script = f": < {mount.mountpoint}/cluster/leader && : < {mount.mountpoint}/cluster/stream"
        refused = subprocess.run(["sh", "-c", script], user=ANN, capture_output=True, timeout=30)
        assert b"stream: Permission denied" in refused.stderr
        with waiting_reader(mount):
            connection = mount.connection()
            assert connection is not None
            mounts.abort(connection)
            assert wait_for(lambda: not alive(mount.pid), 30)
        with waiting_reader(mount.start()):
            os.kill(mount.pid, signal.SIGTERM)
            assert wait_for(lambda: not alive(mount.pid), 60)
        assert "abandoning the requests" not in mount.new_log()


def test_all_nodes_give_the_same_events_across_the_death_of_the_leader(tmp_path: Path) -> None:
    output = tmp_path / "events"

    def printed() -> list[Any]:
        return [json.loads(line) for line in output.read_text().split("\n")[:-1]]

    with Cluster(3) as cluster, output.open("wb") as file:
        leader = cluster.start().wait_leader()
        start, member = now(leader), f"cluster/members/n{leader.number}"
        options = f"--state-dir {leader.state} watch --json --from-revision {start[0]}"
        with running(BIN / "aspen", *options.split(), stdout=file):
            leader.sh("mkdir files/d; echo 1 > files/d/a")
            cluster.wait_for(lambda: "files.write files/d/a" in lines(printed()), 60)
            leader.kill()
            other = cluster.wait_leader(60, but=leader)
            other.sh("mv files/d files/e; echo 2 >> files/e/a")
            cluster.wait_for(lambda: f"cluster.node_down {member}" in lines(since(other, start, member)), 60)
            leader.start()
            wanted = {f"cluster.node_up {member}", "files.write files/e/a"}
            cluster.wait_for(lambda: wanted <= set(lines(printed())), 60)
        first, *rest = printed()
        assert "cluster.leader_change" in [event["type"] for event in rest]
        for node in cluster:
            again = says(node, f"watch --json --after {first['id']} --count {len(rest)}")
            assert list(map(json.loads, again.splitlines())) == rest
        assert len(set(cluster.digests().values())) == 1
