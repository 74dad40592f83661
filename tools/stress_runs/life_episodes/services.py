"""Episodes of the services that use a cluster for more than files: keys and watches, topics, secrets."""

import contextlib
import errno
import json
import random
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Final

from tests.support.mount.clusters import Node
from tests.support.mount.mounting import BIN
from tests.support.waiting import wait_for
from tools.stress_runs.life_episodes.administration import restart_all
from tools.stress_runs.life_episodes.world import PATIENCE_S, TOPIC, Broken, World, connect, together, vault

FREE_BYTES: Final = 300 << 20  # left on each disk before keys fill it
VALUE_BYTES: Final = 500_000
VALUES_MAX: Final = 700  # more than fit into FREE_BYTES
ROOM_BACK: Final = 0.8  # of what fitted at first, within PATIENCE_S of the deletion
SECRETS: Final = 600
IDLE_COMMITS: Final = 5  # in three seconds; a pass over the rows makes more
UPKEEP_S: Final = 90.0  # the secrets' upkeep, which seals rows with a new key, begins once a minute


def watch(world: World, rng: random.Random) -> None:
    """All hosts change the configuration in `kv/`, and a watcher on each host receives every change."""
    with tempfile.TemporaryDirectory(prefix="aspen-life-") as base, contextlib.ExitStack() as stack:
        outputs = {node: Path(base, str(node.number)) for node in world.nodes}
        for node, output in outputs.items():
            command = [str(BIN / "aspen"), "kv", "watch", "--json", "config/"]
            watcher = subprocess.Popen(
                command, env=node.environment, stdout=stack.enter_context(output.open("w"))
            )
            stack.enter_context(watcher)
            stack.callback(watcher.kill)
        assert wait_for(lambda: all(path.stat().st_size for path in outputs.values()), PATIENCE_S)
        changes: list[tuple[str, str | None]] = []
        for number in range(rng.randint(20, 60)):
            node, key = rng.choice(world.hosts), f"config/{rng.randrange(12)}"
            if f"kv/{key}" in world.documents.names and rng.random() < 0.3:
                world.discard(node, f"kv/{key}")
                changes.append((key, None))
            else:
                world.keep(node, f"kv/{key}", b"%d" % number)
                changes.append((key, str(number)))
        world.keep(world.nodes[0], "kv/config/end", b"end")
        changes.append(("config/end", "end"))
        wait_for(lambda: all('"end"' in path.read_text() for path in outputs.values()), PATIENCE_S)
        for node, output in outputs.items():
            events = [json.loads(line) for line in output.read_text().splitlines()]
            # A new or truncated file is an empty key until it is closed.
            received = [
                (one["key"], one.get("value")) for one in events if "key" in one and one.get("value") != ""
            ]
            world.expect(f"the changes that a watcher on {node} received", received, changes)


def queue(world: World, rng: random.Random) -> None:
    """One host publishes jobs, and the consumers of a group on all hosts receive each of them."""
    if not world.messages:
        rng.choice(world.nodes).aspen("topic", "create", TOPIC)
        rng.choice(world.nodes).aspen("topic", "group", "create", TOPIC, "workers")
    jobs = [f"job {len(world.messages) + number}" for number in range(rng.randint(20, 200))]
    rng.choice(world.nodes).aspen("topic", "publish", TOPIC, *jobs)
    world.messages += jobs
    consuming = "topic", "consume", TOPIC, "--group", "workers", "--exec", "cat; echo"
    outputs = together(lambda node: node.aspen(*consuming), world.nodes)
    # Delivery is at least once, so a job may come twice.
    world.expect("the jobs that a group received", set(b"".join(outputs).decode().splitlines()), set(jobs))


def rotate(world: World, rng: random.Random) -> None:
    """Secrets are written, their key is rotated twice while the cluster is at work, and all hosts restart."""
    node = rng.choice(world.nodes)
    world.init_secrets(node)
    changed = rng.sample(range(SECRETS), SECRETS // 10) if world.secrets else range(SECRETS)
    values = [(f"app/{number}", rng.randbytes(12).hex()) for number in changed]

    def write(share: int) -> None:
        with connect(world.nodes[share % len(world.nodes)]) as client:
            for path, value in values[share::4]:
                vault(client, "update", f"secret/data/{path}", data={"value": value})

    together(write, range(4))
    world.secrets.update(values)
    for commits in (rng.randint(50, SECRETS // 3), 0):
        goal = _revision(node) + commits
        node.aspen("secrets", "write", "sys/rotate")
        wait_for(lambda goal=goal: _revision(node) > goal, UPKEEP_S)  # type: ignore[misc]
    before, end = 0, time.monotonic() + UPKEEP_S
    while before + IDLE_COMMITS < (before := _revision(node)) and time.monotonic() < end:
        time.sleep(3)
    restart_all(world)


def _revision(node: Node) -> int:
    return int(node.call("status")["revision"])


def fill(world: World, rng: random.Random) -> None:
    """Large values fill the disks. They are deleted, and the room has to come back."""
    world.explain(r"(?i)space|room|disk|full|refus")
    node, names = rng.choice(world.nodes), rng.choice([1, VALUES_MAX])
    value = rng.randbytes(VALUE_BYTES)
    for disk in world.disks:
        disk.leave(FREE_BYTES)

    def write(path: str) -> bool:
        try:
            (node.mountpoint / path).write_bytes(value)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.ETIMEDOUT):  # a timeout: the majority's disks are full
                raise
            return False
        return True

    def delete() -> None:
        node.aspen("kv", "delete", "--prefix", "--force", "blob-")

    fitted = 0
    while fitted < VALUES_MAX and write(f"kv/blob-{fitted % names}"):
        fitted += 1
    delete()
    again, end = 0, time.monotonic() + PATIENCE_S
    while again < ROOM_BACK * fitted:
        if write(f"kv/blob-{again % names}"):
            again += 1
        elif time.monotonic() < end:
            time.sleep(2)
        else:
            raise Broken(
                f"the room does not come back: {fitted} values of {VALUE_BYTES} bytes fitted, and "
                f"only {again} in the {PATIENCE_S:g} s after their deletion"
            )
    delete()
    if not wait_for(lambda: write("files/blob"), PATIENCE_S):
        raise Broken("files/ has no room after the keys that filled the disk were deleted")
    (node.mountpoint / "files/blob").unlink()
    for disk in world.disks:
        disk.empty()
    world.recover()
