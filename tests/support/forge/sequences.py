"""Random git commands on a repository of the forge and on one on a plain disk: both must behave alike.

In the forge, each command comes from a random member and user, and a push by a random transport.
"""

import os
import random
from pathlib import Path
from subprocess import CompletedProcess
from typing import Final

from tests.support.forge.forges import history
from tests.support.forge.gits import git, run
from tests.support.mount.clusters import Cluster
from tests.support.mount.smart_http import Server

# Some cannot exist together, two differ in case, and one is Latin-1.
NAMES: Final = ("main", "a", "A", "a/b", "a/b/c", "x/y", "x/z/w", "caf\udce9")
USERS: Final = (0, 4711, 65534)
TIME: Final = "1700000000 +0000"
BARE: Final = "<bare>"


def _step(dice: random.Random, ids: list[str], present: list[str]) -> tuple[list[str], str]:
    """A command that runs in the source repository, and its input."""
    (name, other), (new, old) = dice.sample(NAMES, 2), dice.sample(ids, 2)
    if present and dice.random() < 0.5:  # most faults need a branch that an earlier command has made
        name = dice.choice([one for one in present if one != other] or [name])
    ref, second = f"refs/heads/{name}", f"refs/heads/{other}"
    pushes = [
        f"{new}:{ref}",
        f"+{new}:{ref}",
        f"+{new}:{ref} {old}:{second}",
        f"--atomic +{new}:{ref} +{old}:{second}",
        f"--force-with-lease={ref}:{old} {new}:{ref}",
        f"{new}:refs/tags/{name}",
    ]
    if name in present:  # git 2.56 crashes on a disk if a push deletes a missing branch that HEAD names
        pushes += [f":{ref}", f"+{new}:{second} :{ref}", f"--atomic +{new}:{second} :{ref}"]
    if dice.random() < 0.4:
        return ["push", BARE, *dice.choice(pushes).split()], ""
    inside = [
        f"update-ref {ref} {new}",
        f"update-ref {ref} {new} {dice.choice([old, ref, '0' * 40])}",
        f"update-ref -d {ref}",
        f"update-ref -d {ref} {old}",
        f"update-ref --stdin <update {ref} {new}\ndelete {second}\n",
        f"update-ref --stdin <create {ref} {new}\nverify {second}\n",
        f"update-ref HEAD {new}",
        f"branch -f {name} {new}",
        f"branch -D {name}",
        f"branch {dice.choice(['-m', '-M', '-c'])} {name} {other}",
        f"branch -m {name} {other}",
        f"tag -f -a -m note {name} {new}",
        f"tag -d {name}",
        f"notes add -f -m {dice.random()} {new}",
        f"symbolic-ref HEAD {ref}",
        f"symbolic-ref refs/links/one {ref}",
        "symbolic-ref -d refs/links/one",
        f"hash-object -w --stdin <{dice.randrange(5)}",
        f"commit-tree -p {ref} -m more {new}^{{tree}}",
        f"fetch --no-tags . +refs/tags/c{dice.randrange(len(ids))}:{ref}",
        f"fetch --no-tags --prune . +refs/none/*:refs/heads/{name.partition('/')[0]}/* c0:refs/tags/A",
        f"fast-import <commit {ref}\ncommitter A <a@b> {TIME}\ndata 0\nfrom {new}\n",
        "pack-refs --all",
        "repack -a -d -k",
        "gc",
        "fsck --full",
    ]
    command, _, stdin = dice.choice(inside).partition(" <")
    return ["--git-dir", BARE, *command.split()], stdin


def _state(bare: Path, program: str, expected: set[bytes] | None = None) -> set[bytes]:
    """The refs and objects. A listing of all objects misses those that are being repacked, also on a disk,
    and the forge repacks by itself. So the objects, but never the refs, are listed again if that differs."""
    refs = run(bare, program, "for-each-ref", "--format=%(refname) %(objectname) %(symref)")
    head = (bare / "HEAD").read_bytes()
    for _ in range(2):
        objects = run(bare, program, "cat-file", "--batch-all-objects", "--batch-check")
        assert not refs.returncode | objects.returncode, (refs, objects)
        found = set((head + refs.stdout + objects.stdout).splitlines())
        if expected in (None, found):
            break
    return found


def serving(cluster: Cluster) -> list[Server]:
    """Starts a cluster on a `ProxyNetwork`, each of whose members serves HTTPS and is unsealed."""
    servers = [Server(node) for node in cluster]
    for one in servers:
        one.mount.options = one.options
    cluster.start()
    key = servers[0].init_secrets()
    for one in servers[1:]:
        one.call("forge.list")  # a barrier
        one.write("sys/unseal", key=key)
    return servers


def first_difference(
    seed: int, steps: int, servers: list[Server], directory: Path, program: str = "git"
) -> str:
    """Empty if there is none. `directory` is an empty one on a plain disk. All users can reach it, and the
    git `program`."""
    dice, source, plain, done = random.Random(seed), directory / "source", directory / "plain.git", []
    source.mkdir()
    parents = [dice.sample(range(count), min(count, dice.randint(1, 2))) for count in range(8)]
    ids = [one.decode() for one in history(source, parents)]
    git(directory, "init", "-q", "--bare", "-b", "main", plain.name)
    (directory / "config").write_text("[safe]\ndirectory = *\n")  # the source is root's
    name = servers[0].create(writers=["*"], branch="main")
    tokens = {uid: servers[0].token(f"user{uid}") for uid in USERS}

    def path(server: Server) -> Path:
        return server.mount.mountpoint / f"forge/{name}.git"

    def outcome(command: list[str], stdin: str, bare: str, uid: int, server: Server) -> CompletedProcess:
        environment = server.mount.environment | {
            "GIT_AUTHOR_DATE": TIME,
            "GIT_COMMITTER_DATE": TIME,
            "GIT_CONFIG_GLOBAL": str(directory / "config"),
            "GIT_SSL_CAINFO": server.certificate,
        }
        words = (bare if word == BARE else word for word in command)
        return run(
            source, program, *words, uid=uid, stdin=stdin.encode(errors="surrogateescape"), **environment
        )

    wanted = set[bytes]()
    for _ in range(steps):
        present = [
            one for one in NAMES if any(line.startswith(os.fsencode(f"refs/heads/{one} ")) for line in wanted)
        ]
        (command, stdin), server, uid = _step(dice, ids, present), dice.choice(servers), dice.choice(USERS)
        ways = {"path": str(path(server))}
        if command[0] == "push":
            ways["https"] = server.url(name, tokens[uid])
            ways |= {} if uid else {"aspen": f"aspen://{name}"}
        way = dice.choice(list(ways))
        done.append(ascii(f"{server.mount}, uid {uid}, by {way}: git {' '.join(command)} {stdin}"))
        for one in servers:
            one.mount.extend()
        ours, theirs = (
            outcome(command, stdin, ways[way], uid, server),
            outcome(command, stdin, str(plain), 0, server),
        )
        if command[2] in ("gc", "repack") and b"could not find pack" in ours.stdout:  # see the manual
            ours = outcome(command, stdin, ways[way], uid, server)
        wanted = _state(plain, program)
        found = _state(path(dice.choice(servers)), program, wanted)
        if (ours.returncode, found) != (theirs.returncode, wanted):
            done.append(
                f"forge: exit {ours.returncode} {ours.stdout!r}, only there: {sorted(found - wanted)}"
            )
            done.append(
                f"disk: exit {theirs.returncode} {theirs.stdout!r}, only there: {sorted(wanted - found)}"
            )
            return "\n".join(done)
    return ""
