"""Random git commands on a repository of the forge and on one on a plain disk: both must behave alike.

In the forge, each command comes from a random member and user, and a push by a random transport. For SSH, a
script stands in for ssh and sshd, and starts the relay as sshd does.
"""

import os
import random
import shutil
import sys
from pathlib import Path
from subprocess import CompletedProcess
from typing import Final

from aspenfs.cli import git_shell
from tests.support.forge.forges import history
from tests.support.forge.gits import git, new_key, run
from tests.support.mount.clusters import Cluster
from tests.support.mount.smart_http import EVERYTHING, Server

# Some cannot exist together, two differ in case, and one is Latin-1.
NAMES: Final = ("main", "a", "A", "a/b", "a/b/c", "x/y", "x/z/w", "caf\udce9")
USERS: Final = (0, 4711, 65534)
TIME: Final = "1700000000 +0000"
BARE: Final = "<bare>"
SSH_ACCOUNT: Final = 4401
SSH: Final = """#!/bin/sh
for SSH_ORIGINAL_COMMAND; do :; done
export SSH_ORIGINAL_COMMAND
exec {python} -IS {directory}/git_shell.py $SOCKET 0
"""
LISTED_EVERY: Final = 50  # steps


def _step(dice: random.Random, ids: list[str], present: list[str]) -> tuple[list[str], str]:
    """A command that runs in the source repository, and its input."""
    (name, other), (new, old) = dice.sample(NAMES, 2), dice.sample(ids, 2)
    if present and dice.random() < 0.5:  # most faults need a branch that an earlier command has made
        name = dice.choice([one for one in present if one != other] or [name])
    ref, second = f"refs/heads/{name}", f"refs/heads/{other}"
    # Of a push to a and a new a/b, git 2.39 takes the one that exists or comes first. Git 2.56 takes a/b if
    # both are new, and neither if a is packed.
    upper, lower = sorted((name, other))
    atomic = "--atomic " if lower.startswith(f"{upper}/") and lower not in present else ""
    pushes = [
        f"{new}:{ref}",
        f"+{new}:{ref}",
        f"{atomic}+{new}:{ref} {old}:{second}",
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
        f"update-ref {ref} {new} {dice.choice([old, ref, '0' * len(new)])}",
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


def _differs_by_network(command: list[str], plain: Path, objects: set[bytes]) -> bool:
    """Whether an atomic push is one of the manual's table: it deletes a ref that is in the way of its other
    one, or it brings objects and is refused for deleting the default branch.
    """
    if command[2] != "--atomic" or not command[-1].startswith(":"):
        return False
    (new, made), (_, deleted) = (os.fsencode(word).lstrip(b"+").split(b":") for word in command[-2:])
    if (plain / "HEAD").read_bytes() == b"ref: %b\n" % deleted:
        return not any(line.startswith(new) for line in objects)
    return made.startswith(deleted + b"/") or deleted.startswith(made + b"/")


def _lines(bare: Path, *command: str, **environment: str) -> set[bytes]:
    done = run(bare, *command, **environment)
    if done.returncode:
        return {b"%b fails in %b: %b" % (command[1].encode(), bytes(bare), done.stdout)}
    return set(done.stdout.splitlines())


def _refs(bare: Path, program: str, plain: Path) -> set[bytes]:
    """Git looks for the refs' objects on the disk, which spares it opening each pack of the forge."""
    listing = "for-each-ref", "--format=%(refname) %(objectname) %(symref)"
    found = _lines(bare, program, *listing, GIT_OBJECT_DIRECTORY=str(plain / "objects"))
    return found | {(bare / "HEAD").read_bytes()}


def _objects(bare: Path, program: str) -> set[bytes]:
    return _lines(bare, program, "cat-file", "--batch-all-objects", "--batch-check")


def _ssh_users(servers: list[Server], directory: Path) -> dict[Server, str]:
    """Gives each user a key, and returns each member's socket. The users must have identities."""
    shutil.copy(git_shell.__file__, directory)  # which others may be unable to reach
    (directory / "ssh").write_text(SSH.format(python=Path(sys.executable).resolve(), directory=directory))
    (directory / "ssh").chmod(0o755)
    servers[0].write("sys/policies/acl/git", policy=EVERYTHING)
    for uid in USERS:
        servers[0].write(f"identity/entity/name/user{uid}", policies=["git"])
        for former in servers[0].call("account.show", of=f"user{uid}")["keys"]:
            servers[0].call("account.remove-key", of=f"user{uid}", key=former["fingerprint"])
        servers[0].call("account.add-key", of=f"user{uid}", key=(key := new_key()))
        (directory / f"key{uid}").write_text(f"publickey {key}\n")
    return {one: one.call("forge.ssh", uid=SSH_ACCOUNT)["socket"] for one in servers}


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
    seed: int,
    steps: int,
    servers: list[Server],
    directory: Path,
    program: str = "git",
    object_format: str = "sha1",
) -> str:
    """Empty if there is none. `directory` is an empty one on a plain disk. All users can reach it, and the
    git `program`.

    Exit codes and refs are compared after each command. A listing of the forge's objects costs more than a
    command, and nothing removes one. So they are compared when the disk has new ones, after a repack, at
    intervals and at the end.
    """
    dice, source, plain, done = random.Random(seed), directory / "source", directory / "plain.git", []
    source.mkdir()
    parents = [dice.sample(range(count), min(count, dice.randint(1, 2))) for count in range(8)]
    ids = [one.decode() for one in history(source, parents, object_format)]
    git(directory, "init", "-q", "--bare", "-b", "main", f"--object-format={object_format}", plain.name)
    (directory / "config").write_text("[safe]\ndirectory = *\n")  # the source is root's
    name = servers[0].create(writers=["*"], branch="main", object_format=object_format)
    tokens = {uid: servers[0].token(f"user{uid}") for uid in USERS}
    sockets = _ssh_users(servers, directory)

    def path(server: Server) -> Path:
        return server.mount.mountpoint / f"forge/{name}.git"

    def outcome(command: list[str], stdin: str, bare: str, uid: int, server: Server) -> CompletedProcess:
        environment = server.mount.environment | {
            "GIT_AUTHOR_DATE": TIME,
            "GIT_COMMITTER_DATE": TIME,
            "GIT_CONFIG_GLOBAL": str(directory / "config"),
            "GIT_SSL_CAINFO": server.certificate,
            "GIT_SSH": str(directory / "ssh"),
            "GIT_SSH_VARIANT": "simple",
            "SOCKET": sockets[server],
            "SSH_USER_AUTH": str(directory / f"key{uid}"),
        }
        uid = SSH_ACCOUNT if bare.startswith("git@") else uid
        words = (bare if word == BARE else word for word in command)
        return run(
            source, program, *words, uid=uid, stdin=stdin.encode(errors="surrogateescape"), **environment
        )

    wanted, objects = set[bytes](), set[bytes]()
    for step in range(1, steps + 1):
        present = [
            one for one in NAMES if any(line.startswith(os.fsencode(f"refs/heads/{one} ")) for line in wanted)
        ]
        (command, stdin), server, uid = _step(dice, ids, present), dice.choice(servers), dice.choice(USERS)
        ways = {"path": str(path(server))}
        if command[0] == "push" and not _differs_by_network(command, plain, objects):
            ways |= {"https": server.url(name, tokens[uid]), "ssh": f"git@forge:{name}"}
            ways |= {} if uid else {"aspen": f"aspen://{name}"}
        way = dice.choice(list(ways))
        done.append(ascii(f"{server.mount}, uid {uid}, by {way}: git {' '.join(command)} {stdin}"))
        for one in servers:
            one.mount.extend()
        ours, theirs = (
            outcome(command, stdin, ways[way], uid, server),
            outcome(command, stdin, str(plain), 0, server),
        )
        reader, former, objects = path(dice.choice(servers)), objects, _objects(plain, program)
        found, wanted = _refs(reader, program, plain), _refs(plain, program, plain)
        if objects != former or command[2] in ("gc", "repack") or step == steps or not step % LISTED_EVERY:
            found, wanted = found | _objects(reader, program), wanted | objects
        if (ours.returncode, found) != (theirs.returncode, wanted):
            done.append(
                f"forge: exit {ours.returncode} {ours.stdout!r}, only there: {sorted(found - wanted)}"
            )
            done.append(
                f"disk: exit {theirs.returncode} {theirs.stdout!r}, only there: {sorted(wanted - found)}"
            )
            return "\n".join(done)
    return ""
