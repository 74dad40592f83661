"""The episodes with other systems: an object store, the receivers of hooks, and clients of HTTP."""

import json
import random
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.support.mount.clusters import Node
from tests.support.mount.mounting import BIN
from tests.support.object_store.servers import BUCKET
from tests.support.waiting import wait_for
from tools.stress_runs.life_episodes import administration, programs
from tools.stress_runs.life_episodes.files import archive, load
from tools.stress_runs.life_episodes.outside import HTTP, RECORDER
from tools.stress_runs.life_episodes.world import ABSENT, PATIENCE_S, REPOSITORY, World, git


def move(world: World, rng: random.Random) -> None:
    """Under load, the data moves to another prefix of the object store, at times by way of the disks."""
    places = ["local"] * (rng.random() < 0.5) + [f"s3://{BUCKET}/{rng.getrandbits(32):08x}"]
    for place in places:
        with load(world, rng, [rng.choice(world.hosts)]) as stop:
            rng.choice(world.nodes).aspen("chunks", "move", "--no-wait", place)
            time.sleep(rng.uniform(1, 3))
            stop.touch()
        rng.choice(world.nodes).run(str(BIN / "aspen"), "chunks", "move", place, timeout_s=PATIENCE_S)
    world.check()


def outage(world: World, rng: random.Random) -> None:
    """The object store is killed for some seconds, while documents are saved and everything is read."""
    world.explain(r"object store|s3://")
    world.outside.store.stop()
    with ThreadPoolExecutor(1) as pool:
        pause_s = rng.uniform(2, 8)
        work = [pool.submit(archive, world, rng), pool.submit(world.settle)]
        work.append(pool.submit(world.compare, world.hosts[-1]))
        time.sleep(pause_s)
        world.outside.store.start()
        for part in work:
            part.result()
    world.recover()


def hooks(world: World, rng: random.Random) -> None:
    """A script and an unreliable webhook get every order, in order, though a member goes down meanwhile."""
    world.explain(r"hook.*503")
    outside, node = world.outside, rng.choice(world.nodes)
    if not world.orders:
        world.init_secrets(node)
        node.aspen("secrets", "put", "secret/hook", "value=-", stdin=rng.randbytes(24).hex().encode())
        events = ["--on", "kv.write", "--prefix", "kv/config/order"]
        url = f"http://{outside.webhook.address}/"
        node.aspen("hook", "put", "web", *events, "--webhook", url, "--secret", "secret/hook")
        node.aspen("hook", "put", "script", *events, "--", RECORDER, "-a", str(outside.recorded))

    def order() -> None:
        for _ in range(rng.randint(5, 20)):
            world.orders.append(str(len(world.orders)))
            world.keep(rng.choice(world.hosts), "kv/config/order", world.orders[-1].encode())

    def received(lines: list[str]) -> list[str]:
        """Delivery is at least once, so an order may come again."""
        return list(dict.fromkeys(json.loads(line)["data"]["value"] for line in lines))

    order()
    rng.choice([administration.restart, administration.kill])(world, rng)
    order()
    receivers = {"webhook": outside.webhook.bodies.copy, "script": lambda: _whole_lines(outside.recorded)}
    for name, lines in receivers.items():
        wait_for(lambda lines=lines: world.orders[-1] in received(lines()), PATIENCE_S)
        world.expect(f"the orders that the {name} received", received(lines()), world.orders)


def _whole_lines(path: Path) -> list[str]:
    return path.read_text().split("\n")[:-1]


def http(world: World, rng: random.Random) -> None:
    """curl writes secrets and git pushes over HTTP, and other hosts read both, while a daemon restarts."""
    world.explain(*ABSENT)
    world.init_secrets(world.nodes[0])
    if not world.commits:
        programs.push(world, rng)
    restarted = rng.choice(world.nodes)
    with ThreadPoolExecutor(1) as pool:
        restart = pool.submit(restarted.restart)
        while not restart.done():
            writer, reader = world.pair(rng)
            path, value = f"web/{rng.randrange(10)}", rng.randbytes(12).hex()
            _curl(world, writer, path, "--data", json.dumps({"data": {"value": value}}))
            world.secrets[path] = value
            world.expect(f"{path} over HTTP on {reader}", _curl(world, reader, path)["data"]["value"], value)
        restart.result()
    world.recover()
    token = restarted.aspen("forge", "token", "ada").decode().strip()
    url = f"http://ada:{token}@{HTTP}/{REPOSITORY}"
    for node in world.pair(rng):
        with tempfile.TemporaryDirectory(prefix="aspen-life-") as name:
            tree, git_there = Path(name), partial(node.run, "git", "-C", name)
            git_there("clone", "--branch=main", url, ".")
            world.expect(f"commits over HTTP on {node}", git(tree, "rev-list", "main").split(), world.commits)
            (tree / "page").write_bytes(rng.randbytes(rng.randint(10, 200_000)))
            git(tree, "add", ".")
            git(tree, "commit", "-m", f"Change {len(world.commits)}")
            git_there("push", "origin", "main")
            world.commits.insert(0, git(tree, "rev-parse", "HEAD"))


def _curl(world: World, node: Node, path: str, *options: str) -> dict:
    """Repeats a request that fails, as Vault's clients do."""
    command = ["curl", "-fsS", "--retry", "30", "--retry-delay", "1", "--retry-all-errors", *options]
    done = node.run(*command, "-H", f"X-Vault-Token: {world.token}", f"http://{HTTP}/v1/secret/data/{path}")
    return json.loads(done.stdout)["data"]
