"""Random git commands on a repository of the forge and on one on a plain disk: both must behave alike."""

import random
from pathlib import Path
from typing import Final

from tests.support.forge.forges import history
from tests.support.forge.gits import git, run

# Some cannot exist together, two differ in case, and one is Latin-1.
NAMES: Final = ("main", "a", "A", "a/b", "a/b/c", "x/y", "caf\udce9")
TIME: Final = "1700000000 +0000"
BARE: Final = "<bare>"


def _step(dice: random.Random, ids: list[str]) -> tuple[list[str], str]:
    """A command that runs in the source repository, and its input."""
    (name, other), (new, old) = dice.sample(NAMES, 2), dice.sample(ids, 2)
    ref, second = f"refs/heads/{name}", f"refs/heads/{other}"
    pushes = [
        f"{new}:{ref}",
        f"+{new}:{ref}",
        f":{ref}",
        f"+{new}:{ref} {old}:{second}",
        f"--atomic +{new}:{ref} +{old}:{second}",
        f"--force-with-lease={ref}:{old} {new}:{ref}",
        f"{new}:refs/tags/{name}",
    ]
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
        f"tag -f -a -m note {name} {new}",
        f"tag -d {name}",
        f"notes add -f -m {dice.random()} {new}",
        f"symbolic-ref HEAD {ref}",
        f"symbolic-ref refs/links/one {ref}",
        "symbolic-ref -d refs/links/one",
        f"hash-object -w --stdin <{dice.randrange(5)}",
        f"commit-tree -p {ref} -m more {new}^{{tree}}",
        f"fetch --no-tags . +refs/tags/c{dice.randrange(len(ids))}:{ref}",
        f"fast-import <commit {ref}\ncommitter A <a@b> {TIME}\ndata 0\nfrom {new}\n",
        "pack-refs --all",
        "repack -a -d -k",
        "gc",
        "fsck --full",
    ]
    command, _, stdin = dice.choice(inside).partition(" <")
    return ["--git-dir", BARE, *command.split()], stdin


def _state(bare: Path) -> set[bytes]:
    refs = run(bare, "git", "for-each-ref", "--format=%(refname) %(objectname) %(symref)").stdout
    objects = run(bare, "git", "cat-file", "--batch-all-objects", "--batch-check").stdout
    return set(((bare / "HEAD").read_bytes() + refs + objects).splitlines())


def first_difference(seed: int, steps: int, forge: Path, directory: Path) -> str:
    """Empty if there is none. `forge` is an empty repository that was created with `--branch main`, and
    `directory` an empty directory on a plain disk."""
    dice, source, plain, done = random.Random(seed), directory / "source", directory / "plain.git", []
    source.mkdir()
    parents = [dice.sample(range(count), min(count, dice.randint(1, 2))) for count in range(8)]
    ids = [one.decode() for one in history(source, parents)]
    git(directory, "init", "-q", "--bare", "-b", "main", plain.name)
    for _ in range(steps):
        command, stdin = _step(dice, ids)
        done.append(ascii(f"git {' '.join(command)} {stdin}"))
        ours, theirs = (
            run(
                source,
                "git",
                *(str(bare) if word == BARE else word for word in command),
                stdin=stdin.encode(errors="surrogateescape"),
                GIT_AUTHOR_DATE=TIME,
                GIT_COMMITTER_DATE=TIME,
            )
            for bare in (forge, plain)
        )
        found, wanted = _state(forge), _state(plain)
        if (ours.returncode, found) != (theirs.returncode, wanted):
            done.append(
                f"forge: exit {ours.returncode} {ours.stdout!r}, only there: {sorted(found - wanted)}"
            )
            done.append(
                f"disk: exit {theirs.returncode} {theirs.stdout!r}, only there: {sorted(wanted - found)}"
            )
            return "\n".join(done)
    return ""
