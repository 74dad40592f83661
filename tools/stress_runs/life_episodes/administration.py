"""The episodes between the uses of a cluster: restarts, kills, checks, backups, a replaced member."""

import random
import shutil

from tests.support.mount.mounting import Mount
from tools.stress_runs.life_episodes.files import load
from tools.stress_runs.life_episodes.world import ABSENT, PATIENCE_S, World


def restart_all(world: World) -> None:
    world.explain(*ABSENT)
    world.settle()
    for node in world.nodes:
        node.stop()
    world.recover()


def restart(world: World, rng: random.Random) -> None:
    """One node, or every node, is unmounted and mounted again."""
    if rng.random() < 0.5:
        restart_all(world)
        return
    world.explain(*ABSENT)
    node = rng.choice(world.nodes)
    node.stop()
    world.check_node(node, "--offline")
    world.recover()


def kill(world: World, rng: random.Random) -> None:
    """Keeper and daemon are killed: under load with `wsync`, and with everything synced with `nowsync`."""
    world.explain(*ABSENT, r"may have been lost", r"dead mount")
    node = rng.choice(world.nodes)
    if node.is_nowsync:
        node.kill()
        assert node.has_ended()
        world.recover()
        return
    with load(world, rng, [node]) as stop:
        node.kill()
        assert node.has_ended()
        stop.touch()
        world.recover()


def check(world: World, rng: random.Random) -> None:
    """`aspen check` runs on every node, and the members compare their states."""
    world.check()
    if len(world.nodes) > 1:
        world.check_node(rng.choice(world.nodes), "--cluster")


def backup(world: World, rng: random.Random) -> None:
    """A backup is restored as a new cluster, which has to hold everything that the model has."""
    restored = Mount(deadline_s=PATIENCE_S)
    try:
        world.install(restored)
        file = str(restored.base / "backup")
        rng.choice(world.nodes).aspen("backup", file)
        restored.aspen("restore", file)
        restored.start()
        world.unseal(restored)
        world.compare(restored)
        restored.aspen("check")
        world.read_log(restored)
    finally:
        restored.close()


def replace(world: World, rng: random.Random) -> None:
    """A host is lost for good. It is removed, and a new one joins in its place."""
    world.explain(*ABSENT)
    lost, other = world.pair(rng)
    lost.kill()
    assert lost.has_ended()
    lost.run("umount", "--lazy", str(lost.mountpoint))
    world.read_log(lost)
    world.cluster.wait_leader(PATIENCE_S)
    other.insist("member", "remove", f"n{lost.number}")
    shutil.rmtree(lost.state)
    lost.log_seen = 0
    lost.join(world.cluster.ticket())
    world.recover()
    world.cluster.wait_for(lambda: b'"learner"' not in other.aspen("member", "list", "--json"), PATIENCE_S)
    world.compare(lost)
