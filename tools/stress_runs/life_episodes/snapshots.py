"""The episodes that take, restore and delete snapshots. `World.compare` reads them after every episode."""

import json
import os
import random
from typing import Final

from tests.support.faults.load import look
from tests.support.faults.load_model import Seen
from tools.stress_runs.life_episodes.world import World

KEPT: Final = 3  # snapshots at a time


def snapshot(world: World, rng: random.Random) -> None:
    """A snapshot is taken, and lives through other episodes; an earlier one may be restored, or deleted."""
    name = f"s-{rng.getrandbits(32):08x}"
    paths = [f"files/home/draft-{rng.randrange(3)}", f"kv/config/draft-{rng.randrange(3)}"]
    writer = rng.choice(world.hosts)
    for path in paths:  # closed and not synced, which must be enough
        world.keep(writer, path, rng.randbytes(int(2 ** rng.uniform(8, 17))))
    rng.choice(world.nodes).aspen("snapshot", "create", name)
    world.snapshots[name] = world.copy_of_models()
    world.commits_then[name] = list(world.commits)
    world.counts["snapshots taken"] += 1
    world.keep(rng.choice(world.hosts), paths[0], rng.randbytes(2000))
    world.discard(rng.choice(world.hosts), paths[1])
    if rng.random() < 0.4:
        _restore_beside(world, rng, rng.choice(list(world.snapshots)))
    if len(world.snapshots) > rng.randint(1, KEPT):
        name = rng.choice(list(world.snapshots))
        rng.choice(world.nodes).aspen("snapshot", "delete", name)
        del world.snapshots[name]
        world.counts["snapshots deleted"] += 1


def _restore_beside(world: World, rng: random.Random, name: str) -> None:
    model = world.snapshots[name]
    source = rng.choice([path for path in model.directories("") if path.count("/") == 1])
    with world.scratch(rng, source.partition("/")[0]) as directory:
        target = f"{directory}/restored"
        rng.choice(world.nodes).aspen("snapshot", "restore", name, source, "--to", target)
        world.settle()
        found = _below(target, look(rng.choice(world.hosts).mountpoint))
        expected = _below(source, model.seen())
        wrong = sorted(path for path in {*found, *expected} if found.get(path) != expected.get(path))
        world.expect(f"paths in {source} that were not restored as {name} has them", wrong, [])
    world.counts["snapshots restored from"] += 1


def _below(directory: str, names: dict[str, Seen]) -> dict[str, Seen]:
    """Selects a directory with its contents. It ignores hard links, which may have names outside."""
    return {
        path.removeprefix(directory): seen._replace(nlink=0, same_as="")
        for path, seen in names.items()
        if f"{path}/".startswith(f"{directory}/")
    }


def delete_all(world: World, rng: random.Random) -> None:
    """Ends a run: without snapshots nothing may be kept, which `aspen check` verifies."""
    one, other = world.pair(rng)
    deleted = json.loads(one.aspen("snapshot", "delete", "--all", "--json"))["deleted"]
    world.expect("the number of deleted snapshots", len(deleted), len(world.snapshots))
    world.counts["snapshots deleted"] += len(deleted)
    world.snapshots.clear()
    world.settle()
    world.expect("the snapshots that are left", os.listdir(other.mountpoint / ".snapshots"), [])
    world.check()
