"""The commands around an object store, on single nodes with `rclone serve s3`."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.bucket.port import Bucket
from aspenfs.cli.cluster.chunks import follow_move
from aspenfs.client.connection import ControlClient
from aspenfs.console.output import Failure
from aspenfs.console.progress import ProgressReporter
from aspenfs.limits import MIB
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import ROOT
from tests.support.mount.networks import ProxyNetwork
from tests.support.mount.storing import (
    ask,
    aspen,
    assert_reads,
    content,
    problems,
    refused,
    wait_moved,
    write,
)
from tests.support.object_store.proxy import Proxy, full, half_body, healthy, late_listing
from tests.support.object_store.servers import ACCESS_KEY, SECRET_KEY, Rclone
from tests.support.sizes import long_only

URL = "s3://chunks/demo"
SIZE = 9 * MIB


@pytest.fixture
def store() -> Iterator[Rclone]:
    with Rclone() as server:
        yield server


@pytest.fixture
def proxy(store: Rclone) -> Iterator[Proxy]:
    with Proxy(store) as made:
        yield made


@pytest.fixture
def hosts(proxy: Proxy) -> Iterator[Cluster]:
    """Hosts of separate clusters. The first one is mounted, and has the file "data" in the store."""
    with Cluster(3, network=ProxyNetwork(3), options="cache_bytes=32M,log_level=debug") as cluster:
        for node in cluster:
            node.extra.update(proxy.environment)
        cluster[1].init("--chunks", URL)
        write(cluster[1], "data", SIZE)
        wait_moved(cluster[1])
        yield cluster


@pytest.fixture
def bucket(store: Rclone) -> Iterator[Bucket]:
    with store.bucket("demo") as opened:
        yield opened


def objects(bucket: Bucket) -> list[str]:
    return sorted(one.name for one in trio.run(bucket.list, "objects/"))


def lose_objects(bucket: Bucket) -> None:
    for name in objects(bucket):
        trio.run(bucket.delete, name)


def start_without_variables(node: Node) -> None:
    extra, node.extra = node.extra, {}
    node.start()
    node.extra = extra


@long_only
def test_a_prefix_has_one_cluster_and_nothing_leaks(hosts: Cluster, bucket: Bucket) -> None:
    node, other, _ = hosts
    refusal = refused(other, "init", "demo", str(other.mountpoint), *other.addresses, "--chunks", URL)
    assert "belongs to another cluster" in refusal
    assert not other.state.exists()
    assert node.call("chunks.status")["cache_bytes"] == 32 * MIB
    shown = aspen(node, "chunks", "set", "upload=through", "cache_bytes=20M") + aspen(
        node, "status", "-v", exit_code=None
    )
    assert b"of 20 MiB" in shown
    assert f"chunks: {URL}, upload=through".encode() in shown
    shown += aspen(node, "backup", "-") + f"{node.call('status')}{node.new_log()}".encode()
    assert not [key for key in (ACCESS_KEY, SECRET_KEY) if key.encode() in shown]
    assert not [name for name in objects(bucket) if content("data", SIZE)[:32] in trio.run(bucket.get, name)]

    node.extra["AWS_SECRET_ACCESS_KEY"] = "wrong"
    assert "SignatureDoesNotMatch" in refused(node, "chunks", "login")
    write(node, "more", MIB)
    for value in ("cache_bytes=1M", "sync"):
        aspen(node, "chunks", "set", value, exit_code=2)
    for method, params in (
        ("chunks.set", {"target": 7}),
        ("chunks.move", {"url": 7}),
        ("chunks.login", {"login": 7}),
        ("backup", {"keep_ms": -1}),
    ):
        with pytest.raises(errors.InvalidArgument):
            node.call(method, **params)


@long_only
def test_moves_survive_a_full_store_and_a_kill(hosts: Cluster, store: Rclone, proxy: Proxy) -> None:
    node, second = hosts[1], "s3://chunks/second"
    proxy.always = lambda request: (full if "/objects/" in request.path else healthy)(request)
    assert aspen(node, "chunks", "move", second, "--no-wait").startswith(b"0 of ")
    hosts.wait_for(lambda: "raise its quota" in problems(node))
    with ControlClient(str(node.state / "ctl.sock")) as client:
        for target, words in ((second, "no chunk has moved"), (URL, "redirected")):
            with pytest.raises(Failure, match=words):
                follow_move(client, target, ProgressReporter(quiet=True), stalled_s=0)
    assert b"  ! object store: " in aspen(node, "chunks", "status", exit_code=None)
    assert_reads(node, "data", SIZE)
    node.kill()
    proxy.always = healthy
    start_without_variables(node)
    assert aspen(node, "chunks", "move", second).startswith(f"all chunks are in {second}".encode())

    with store.bucket("second") as source, store.bucket("copy") as copy:
        for listed in trio.run(source.list):
            trio.run(copy.put, listed.name, trio.run(source.get, listed.name))
    assert "aspen chunks relocate" in refused(node, "chunks", "move", "s3://chunks/copy")
    assert "no objects of this cluster" in refused(node, "chunks", "relocate", "s3://chunks/empty")
    aspen(node, "chunks", "relocate", "s3://chunks/copy")
    assert ask(node, "chunks", "status")["target"] == "s3://chunks/copy"
    assert aspen(node, "chunks", "move", "local").startswith(b"all chunks are on the disks")
    node.stop()
    store.stop()
    assert_reads(node.start(), "data", SIZE)


def test_check_mends_objects_and_names_foreign_ones(hosts: Cluster, bucket: Bucket, proxy: Proxy) -> None:
    node = hosts[1]
    proxy.always = late_listing
    proxy.once.extend([half_body] * 2)
    assert ask(node, "check")["findings"] == []
    proxy.always = healthy
    victim = objects(bucket)[0]
    trio.run(bucket.put, victim, trio.run(bucket.get, victim)[:-32] + bytes(32))
    assert node.call("chunks.check", quick=True) == {"objects": len(objects(bucket))}
    trio.run(bucket.put, "objects/foreign", b"x")
    found = {one["where"]: one["mended"] for one in ask(node, "check")["findings"]}
    assert found == {f"{URL}/{victim}": True, f"{URL}/objects/foreign": False}

    marker = trio.run(bucket.get, "owner")
    trio.run(bucket.delete, "owner")
    assert b"not verified" in aspen(node, "check", exit_code=None)
    assert "owner is missing" in problems(node)
    trio.run(bucket.put, "owner", marker)
    hosts.wait_for(lambda: "object store" not in problems(node))

    assert "not a former object store" in refused(node, "chunks", "abandon", URL)
    aspen(node, "backup", "-", "--keep-objects", "1d")  # so the move leaves its objects
    aspen(node, "chunks", "move", "local")
    assert "works" in refused(node, "chunks", "abandon", URL)
    trio.run(bucket.delete, "owner")
    aspen(node, "chunks", "abandon", URL)
    hosts.wait_for(lambda: not node.call("chunks.status")["stores"])


def test_a_snapshot_keeps_the_objects_of_a_removed_file(hosts: Cluster) -> None:
    node = hosts[1]
    aspen(node, "snapshot", "create", "one")
    node.sh("rm files/data")
    write(node, "other", 40 * MIB)  # more than the cache holds
    wait_moved(node)
    node.stop()
    node.start()
    assert ask(node, "snapshot", "list")["total_bytes"] // MIB == SIZE // MIB
    assert (node.mountpoint / ".snapshots/one/files/data").read_bytes() == content("data", SIZE)
    aspen(node, "snapshot", "restore", "one", "files/data")
    aspen(node, "snapshot", "delete", "one")
    assert_reads(node, "data", SIZE)
    assert aspen(node, "check").endswith(b"clean\n")


@long_only
def test_a_thin_backup_is_only_read_or_copied(hosts: Cluster, bucket: Bucket, tmp_path: Path) -> None:
    node, reader, copier = hosts
    file = tmp_path / "thin"
    assert b"kept until" in aspen(node, "backup", str(file), "--keep-objects", "1d")
    assert file.stat().st_size < MIB
    assert b"kept for backups" in aspen(node, "chunks", "status", exit_code=None)
    aspen(node, "chunks", "release", "--yes")
    assert node.call("chunks.status")["keep_until_ns"] == 0
    node.stop()
    before = objects(bucket)

    assert b"only read" in aspen(reader, "restore", str(file))
    assert ask(reader, "check", "--offline")["clean"]
    start_without_variables(reader)
    write(reader, "new", MIB)
    assert b"is only read" in aspen(reader, "chunks", "status", exit_code=None)
    assert "belongs to another cluster" in refused(reader, "chunks", "move", URL)
    assert "another cluster" in refused(reader, "backup", "-", "--keep-objects", "1d")
    aspen(copier, "restore", str(file), "--chunks", "s3://chunks/own")
    start_without_variables(copier)
    wait_moved(copier)
    assert objects(bucket) == before

    lose_objects(bucket)
    assert_reads(copier, "data", SIZE)
    assert {one["where"] for one in ask(reader, "check")["findings"] if one["part"] == "files"} == {"/data"}


@long_only
def test_a_complete_backup_needs_no_old_object(hosts: Cluster, store: Rclone, bucket: Bucket) -> None:
    node, remote, local = hosts
    backup = aspen(node, "backup", "-")
    node.stop()
    lose_objects(bucket)
    restore = ("restore", "-", "--chunks", "s3://chunks/own")
    assert "truncated" in refused(remote, *restore, stdin=backup[:-10])
    aspen(remote, *restore, stdin=backup)
    recovered = remote.run("aspen", "recover", "--force-new-cluster", "--yes")
    assert b"only read" in recovered.stdout
    assert b"LOST" not in recovered.stderr
    start_without_variables(remote)
    assert remote.call("chunks.status")["cached_bytes"] < MIB

    aspen(local, "restore", "-", stdin=aspen(remote, "backup", "-"))
    store.stop()
    assert_reads(local.start(), "data", SIZE)
    assert ask(local, "check")["clean"]
    with pytest.raises(errors.InvalidArgument, match="no object store"):
        local.call("backup", keep_ms=1)
    with pytest.raises(errors.NotFound):
        local.call("chunks.login")


def test_the_example_of_the_manual_runs_on_seaweedfs() -> None:
    page = (ROOT / "docs/object-store.md").read_text()
    (example,) = re.findall(r"(?s)```sh\nexport AWS_.*?\n(.*?)```", page)
    command = [sys.executable, "-m", "tests.support.object_store.servers"]  # what tools/object_store runs
    with (
        subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as server,
        Cluster(1, network=ProxyNetwork(1)) as (node,),
    ):
        try:
            assert server.stdout is not None
            script = server.stdout.readline() + example.replace("/mnt/aspen", str(node.mountpoint))
            node.extra["ASPEN_LISTEN"] = node.network.listen(1)
            assert f"all chunks are in {URL}".encode() in node.run("bash", "-ec", script).stdout
        finally:
            server.terminate()
