"""`aspen restore`, `backup --verify` and `backup points` on the points in a SeaweedFS with Object Lock.

The tests of thefts change objects as the credentials of a stolen member could.
"""

import json
import os
import random
import signal
import subprocess
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest
import trio
from click.testing import CliRunner

from aspenfs import errors
from aspenfs.backup import point_state
from aspenfs.backup.continuous import format as fmt
from aspenfs.backup.extraction import open_rows
from aspenfs.backup.point_catalog import PointChoice
from aspenfs.backup.point_reader import open_point
from aspenfs.backup.verification import read
from aspenfs.chunks.bucket import logins, s3_requests
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.cli.aspen import aspen
from aspenfs.crypto.age.keys import secret_text
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine.apply import state_hash
from aspenfs.state_machine.types import put
from tests.support.backup.backed_up import FILES, damage, on_a_node, read_file
from tests.support.backup.points import IDENTITY, TIME_S, read_point, write_point
from tests.support.cluster.node_on_disk import Node
from tests.support.mount.mounting import BIN
from tests.support.object_store.locked import LOCKED, locked_bucket
from tests.support.object_store.providers import like_google
from tests.support.object_store.proxy import Proxy, error, healthy
from tests.support.object_store.servers import ACCESS_KEY, BUCKET, SECRET_KEY, Rclone, SeaweedFS
from tests.support.waiting import DEADLINE_S, wait_for

KEYS = 300  # of 2 KiB, which fill about ten blocks


class Recorder:
    """A bucket that only remembers its objects, so that each test can have a copy of them."""

    def __init__(self):
        self.objects = {}

    async def put(self, name, data, *, exclusive=False):
        self.objects[name] = data


class History(NamedTuple):
    """Three points, five minutes apart, in which kv/app is 1, 2 and 3. The clock of the third was behind."""

    objects: dict
    state_hash: bytes  # of the last
    rows: list  # of the last
    incomplete: dict  # the objects of a point that lacks the chunk of files/two


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    directory = tmp_path_factory.mktemp("node")
    histories = []

    async def take(node):
        for number in range(KEYS):
            await node.store.txn([], [put(b"k/many/%03d" % number, random.Random(number).randbytes(2048))])
        whole, incomplete, stored_parts = Recorder(), Recorder(), set()
        for generation, time_s in enumerate((TIME_S, TIME_S + 300, TIME_S - 300), 1):
            await node.store.txn([], [put(b"k/app", b"%d" % generation)])
            await write_point(whole, node, generation, time_s, stored_parts=stored_parts)
        state = node.store.state
        histories.append(
            History(whole.objects, state_hash(state), [*state.items(b"", b"")], incomplete.objects)
        )
        damage(node, directory, FILES[b"two"])
        await write_point(incomplete, node)

    on_a_node(directory, take)
    return histories[0]


@pytest.fixture(scope="module")
def store():
    with SeaweedFS() as server:
        yield server


class Target:
    """A prefix with a copy of the history, and the commands of a host with only credentials and the key."""

    def __init__(self, bucket):
        self.bucket = bucket
        self.url = bucket.url

    def put(self, objects):
        async def upload():
            async with trio.open_nursery() as nursery:
                for name, data in objects.items():
                    nursery.start_soon(self.bucket.put, name, data)

        trio.run(upload)

    def delete(self, names):
        for name in names:
            trio.run(self.bucket.delete, name)

    def run(self, *words, code=0):
        done = CliRunner().invoke(aspen, [*words, self.url])
        assert done.exit_code == code, (done.output, done.exception)
        return done

    def verify(self, *words, code=0):
        return self.run("backup", "--verify", "--identity", "key", *words, code=code)

    def restore(self, *words, code=0):
        return self.run("restore", "--identity", "key", *words, code=code)

    def app(self, *words):
        self.restore("--path", "kv/app", *words)
        value = Path("app").read_bytes()
        os.unlink("app")
        return value

    def points(self, *words):
        return [
            json.loads(line) for line in self.run("backup", "points", "--json", *words).stdout.splitlines()
        ]


@pytest.fixture
def target(store, history, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("key").write_text(secret_text(X25519Identity, bytes(range(32))))
    for name, value in store.environment.items():
        monkeypatch.setenv(name, value)
    with locked_bucket(store, f"p{os.urandom(4).hex()}") as bucket:
        target = Target(bucket)
        target.put(history.objects)
        yield target


def parts_of(objects):
    return [name for name in objects if name.startswith(fmt.PARTS)]


def test_a_run_stores_the_parts_again_that_were_deleted_from_a_versioned_bucket(store, tmp_path):
    async def scenario(node):
        await write_point(bucket, node)
        for listed in await bucket.list(fmt.PARTS):
            await bucket.delete(listed.name)
        name = await write_point(bucket, node, generation=2)
        assert FILES[b"two"] in (await read_point(bucket, name)).chunks.values()

    with locked_bucket(store, "deleted-parts") as bucket:
        on_a_node(tmp_path, scenario)


def test_the_newest_point_restores_as_the_cluster_that_it_was_taken_from(target, history, tmp_path):
    with open_point(target.bucket, [IDENTITY], PointChoice(), pytest.fail) as reader:
        assert read(reader, target.url)[1].state_digest == history.state_hash
    assert "is whole" in target.verify().stdout
    assert "chunks of files" in target.restore("--state-dir", "state").stderr

    async def check():
        with closing(Node(tmp_path / "state")) as node:
            assert {name: await read_file(node, name) for name in FILES} == FILES
            assert node.store.get(b"k/app").value == b"3"

    trio.run(check)


def test_each_listed_time_chooses_its_point_and_the_newest_does_not_depend_on_clocks(target):
    assert [target.app("--at", point["taken"]) for point in target.points()] == [b"1", b"2", b"3"]
    assert (target.app(), target.app("--at", str(TIME_S + 299))) == (b"3", b"1")
    first_line = target.run("backup", "points").stdout.splitlines()[1]
    assert target.app("--at", first_line[:19]) == b"1"
    assert "no restore point that old" in target.verify("--at", str(TIME_S - 301), code=1).stderr


def test_a_path_fetches_only_what_it_needs(target, history, monkeypatch):
    fetched = []
    get_version = S3Bucket.get_version

    async def counted(bucket, name, *arguments):
        fetched.append(len(history.objects[name]))
        return await get_version(bucket, name, *arguments)

    monkeypatch.setattr(S3Bucket, "get_version", counted)
    target.restore("--path", "files/two")
    assert Path("two").read_bytes() == FILES[b"two"]
    assert sum(fetched) < len(FILES[b"two"]) + KEYS * 2048 // 3
    monkeypatch.setattr(point_state, "_UNPACKED_BYTES_MAX", 0)
    fetched.clear()
    target.restore("--path", "kv/many")
    assert Path("many/123").read_bytes() == random.Random(123).randbytes(2048)
    assert (len(os.listdir("many")), len(fetched) < len(history.objects)) == (KEYS, True)
    assert len(target.restore("--list", "--path", "files").stdout.splitlines()) == len(FILES)


def test_any_range_of_a_point_has_the_rows_of_its_state(target, history):
    chooser = random.Random(1)
    keys = [key for key, _ in history.rows]
    with (
        open_point(target.bucket, [IDENTITY], PointChoice(), pytest.fail) as reader,
        open_rows(reader, target.url, (), lambda _: None) as (state, _),
    ):
        first_keys = [entry.first_key for listed in reader.point.lists for entry in reader.list_of(listed)]
        assert len(first_keys) > 3
        edges = [b"", b"\xff", *first_keys, *(key + b"\0" for key in first_keys), *chooser.sample(keys, 10)]
        for _ in range(200):
            start, end = chooser.choices(edges, k=2)
            expected = [row for row in history.rows if start <= row[0] and (not end or row[0] < end)]
            assert [*state.items(start, end)] == expected
            assert [*state.items(start, end, reverse=True)] == expected[::-1]
            assert state.get(start) == dict(history.rows).get(start)


def test_deleted_objects_are_read_behind_their_markers(target, history):
    target.delete(history.objects)
    assert trio.run(target.bucket.list) == []
    assert [point["deleted"] for point in target.points()] == [True] * 3
    assert "is whole" in target.verify().stdout
    assert target.app() == b"3"


def test_overwritten_objects_are_read_in_the_version_that_the_member_wrote(target, history):
    forged = fmt.seal(b"forged", [IDENTITY.recipient], SystemEntropy())
    for_another_key = fmt.seal(b"forged", [X25519Identity(bytes(32)).recipient], SystemEntropy())
    bomb = fmt.seal(bytes(50_000_000), [IDENTITY.recipient], SystemEntropy())
    bodies = [forged, b"", b"garbage", for_another_key, bomb, bytes(5_000_000)]
    target.put({name: bodies[number % len(bodies)] for number, name in enumerate(history.objects)})
    assert [point["overwritten"] for point in target.points()] == [True] * 3
    assert "is whole" in target.verify().stdout
    assert target.app() == b"3"


def test_added_points_are_excluded_by_the_time_at_which_the_store_received_them(target, history):
    stored_s = max(version.modified_ns for version in trio.run(target.bucket.versions, "")) // 10**9
    assert wait_for(lambda: time.time() > stored_s + 1.1, DEADLINE_S)
    first, *_ = sorted(name for name in history.objects if name.startswith(fmt.POINTS))
    backdated = fmt.PointName(2**63, TIME_S + 300, is_complete=True)
    target.put({str(backdated): history.objects[first], "points/other": b"x"})
    assert target.app() == target.app("--at", str(TIME_S + 300)) == b"1"
    target.put({str(backdated._replace(generation=2**64 - 1)): b"garbage"})
    assert "--stored-before" in target.verify(code=1).stderr
    before_theft = "--stored-before", str(stored_s + 1)
    assert (len(target.points()), len(target.points(*before_theft))) == (5, 3)
    assert (target.app(*before_theft), target.app(*before_theft, "--at", str(TIME_S + 300))) == (b"3", b"2")


def test_a_missing_chunk_costs_only_its_file_and_missing_rows_the_point(target, store, history):
    target.url = f"s3://{BUCKET}/incomplete"
    with store.bucket("incomplete") as target.bucket:  # which keeps no versions
        target.put(history.incomplete)
        assert [point["complete"] for point in target.points()] == [False]
        verification = target.verify(code=1)
        assert f"{target.url} is incomplete" in verification.stdout
        assert "no member could read it" in verification.stderr
        assert "no earlier restore point is complete" in verification.stderr
        assert "delete each" not in verification.stderr
        with open_point(target.bucket, [IDENTITY], PointChoice(), pytest.fail) as reader:
            (chunk_of_two,) = map(reader.point.names.of, reader.point.lost)
        assert "LEFT OUT: files/two" in target.restore("--path", "files", code=1).stderr
        assert Path("files/one").read_bytes() == FILES[b"one"]
        renewed = f"{chunk_of_two.rpartition('-')[0]}-9999"
        target.put({renewed: history.objects[chunk_of_two]})
        assert "is whole" in target.verify().stdout
        target.delete(parts_of(history.incomplete))
        assert "missing or damaged" in target.restore("--state-dir", "state", code=1).stderr
        assert not Path("state/cluster.json").exists()


def test_an_incomplete_point_first_names_the_last_complete_one(target, history):
    (point,) = [data for name, data in history.incomplete.items() if name.startswith(fmt.POINTS)]
    parts = {name: history.incomplete[name] for name in parts_of(history.incomplete)}
    target.put({**parts, str(fmt.PointName(4, TIME_S + 600, is_complete=False)): point})
    first_line = target.restore("--state-dir", "state").stderr.splitlines()[0]
    assert "is incomplete" in first_line
    assert "incomplete" not in target.verify(*first_line.split()[-2:]).output
    assert target.app(*first_line.split()[-2:]) == b"3"


def test_verifying_names_the_remedy_for_a_damaged_chunk_and_for_damaged_rows(target, store, history):
    target.url = f"s3://{BUCKET}/damaged"
    with store.bucket("damaged") as target.bucket:  # which keeps no versions
        target.put(history.objects)
        with open_point(target.bucket, [IDENTITY], PointChoice(), pytest.fail) as reader:
            names = reader.point.names
            list_name = names.of(reader.point.lists[0].digest)
        chunk_digest = next(key for key, _ in history.rows if key.startswith(b"f/b"))[3:]
        for name in names.of(chunk_digest), list_name:
            target.put({name: bytes(1000)})
            advice = target.verify(code=1).stderr
            assert name in advice
            assert "delete each damaged object" in advice


def test_two_series_need_a_choice(target, history):
    target.delete(history.objects)
    deleted_s = max(version.modified_ns for version in trio.run(target.bucket.versions, "")) // 10**9
    assert wait_for(lambda: time.time() > deleted_s + 1.1, DEADLINE_S)
    first = min(name for name in history.objects if name.startswith(fmt.POINTS))
    target.put({str(fmt.PointName(0, TIME_S + 900, is_complete=True)): history.objects[first]})
    for refusal in target.verify(code=1), target.restore("--state-dir", "state", "--at", "0s", code=1):
        assert "--series 1: stored from" in refusal.stderr
        assert "--series 2: stored from" in refusal.stderr
    assert [point["series"] for point in target.points()] == [1, 1, 1, 2]
    assert (target.app("--series", "1"), target.app("--series", "2")) == (b"3", b"1")
    assert target.app("--stored-before", str(deleted_s + 1)) == b"3"
    assert "has no series 3" in target.verify("--series", "3", code=1).stderr


def test_googles_generations_are_read_like_versions(target, store, history, monkeypatch):
    first, second, third = sorted(name for name in history.objects if name.startswith(fmt.POINTS))
    target.put({third: b"garbage"})
    with Proxy(store) as proxy:
        proxy.always = like_google(store)
        monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.endpoint)
        with monkeypatch.context() as patch:
            patch.setattr(s3_requests, "BUCKET_PAGE_NAMES", 2)
            assert [point["overwritten"] for point in target.points()] == [False, False, True]
        target.delete([first, second])
        assert [point["deleted"] for point in target.points()] == [True, True, False]
        assert (target.app(), target.app("--at", str(TIME_S))) == (b"3", b"1")


def test_credentials_that_read_only_current_objects_restore(target, store, monkeypatch):
    with Proxy(store) as proxy:
        proxy.always = lambda one: (error(403, "AccessDenied") if "versionId" in one.path else healthy)(one)
        monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.endpoint)
        assert target.app() == b"3"


def test_the_chunks_go_to_the_store_of_a_profile(target, store, monkeypatch):
    keys = f"aws_access_key_id={ACCESS_KEY}\naws_secret_access_key={SECRET_KEY}"
    chunks = "--state-dir", "state", "--chunks", f"s3://{BUCKET}/new", "--chunks-profile"
    with Rclone() as other, other.bucket("new") as bucket:
        Path("config").write_text(f"[profile other]\nendpoint_url={other.endpoint}\nregion=far\n{keys}\n")
        monkeypatch.setenv("AWS_CONFIG_FILE", "config")
        assert "typo" in target.restore(*chunks, "typo", code=1).stderr
        target.restore(*chunks, "other")
        assert len(trio.run(bucket.list)) == 2  # the marker, and one object
    login = logins.find(Path("state"), other.address("new"))
    assert (login["AWS_PROFILE"], "AWS_ACCESS_KEY_ID" in login) == ("other", False)


def test_a_restore_outlasts_an_outage_and_can_be_repeated_after_a_kill(target, store, monkeypatch):
    command = [BIN / "aspen", "restore", target.url, "--identity", "key", "--state-dir", "state"]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as process:
        assert any(line == b"reading rows\n" for line in process.stderr)
        process.send_signal(signal.SIGKILL)
    assert (Path("state/state.new").exists(), Path("state/cluster.json").exists()) == (True, False)
    get_version = S3Bucket.get_version
    failures = [errors.BucketUnavailable("the store cannot be reached")] * 2

    async def failing(bucket, name, *arguments):
        if name.startswith(fmt.PARTS) and failures:
            raise failures.pop()
        return await get_version(bucket, name, *arguments)

    monkeypatch.setattr(S3Bucket, "get_version", failing)
    assert target.restore("--state-dir", "state").stderr.count("waiting up to 10 minutes") == 1


def test_a_refused_part_is_an_error_and_not_a_loss(target, monkeypatch):
    get_version = S3Bucket.get_version

    async def refusing(bucket, name, *arguments):
        if name.startswith(fmt.PARTS):
            raise errors.BucketRefused("restore the archived objects")
        return await get_version(bucket, name, *arguments)

    monkeypatch.setattr(S3Bucket, "get_version", refusing)
    assert "restore the archived objects" in target.verify(code=1).stderr


def test_mistakes_are_explained(target, monkeypatch):
    assert "--identity" in target.run("restore", code=1).stderr
    Path("key").write_text(secret_text(X25519Identity, bytes(32)))
    assert "use the key that was set when it was taken" in target.verify(code=1).stderr
    target.url = f"s3://{LOCKED}/typo"
    assert "has no backups" in target.verify(code=1).stderr
    assert target.run("backup", "points").stdout == f"{target.url} has no points\n"  # scripts match it
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    assert "SignatureDoesNotMatch" in target.run("backup", "points", code=1).stderr
    target.url = "key"
    assert "select a restore point" in target.verify("--at", "1h", code=2).stderr


def test_a_copy_in_a_store_without_versions_restores(target, history, monkeypatch):
    with Rclone() as other, other.bucket("copy") as bucket:
        monkeypatch.setenv("AWS_ENDPOINT_URL", other.endpoint)
        copy = Target(bucket)
        copy.put(dict(reversed(history.objects.items())))
        assert copy.app() == b"3"
        assert "reads only the current objects" in copy.verify().stderr
