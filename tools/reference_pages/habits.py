"""Writes habits.md, and its excerpt in docs/migrating.md, from `aspenfs/console/habit_table.py`."""

from collections.abc import Iterator

from aspenfs.console.habit_table import HABITS, VAULT_KV, Habit, near, spelled_out
from tools.reference_pages.markdown import names, prose, table

# Maps a program to the commands that docs/migrating.md shows.
EVERYDAY = {
    "vault": ("kv get", "kv put", "read", "write", "policy", "login", "operator unseal", "agent"),
    "etcdctl": ("get", "put", "del, kv del", "lease", "elect", "snapshot save"),
    "gh": ("repo", "pr", "issue view", "auth login", "ssh-key"),
}


def _row(habit: Habit) -> tuple[str, str]:
    typed = names(habit.typed.split(", "))
    if habit.on:
        typed += f" on {names(habit.on.split(', '))}"
    if habit.is_same and habit.typed.startswith("-"):
        return typed, f"= `{habit.ours[0]}`" if habit.ours[0] else "= the default"
    lines = (spelled_out(one).partition(", ") for one in habit.ours)
    ours = "; ".join(f"`{command}`{comma}{remark}" for command, comma, remark in lines)
    return typed, f"= {ours}" if habit.is_same else ours


def _habits_of(program: str) -> list[Habit]:
    first = [near(*pair) for pair in VAULT_KV.items()] if program == "vault" else []
    return [*first, *HABITS[program]]


def blocks() -> Iterator[str]:
    yield "# Commands from vault, etcdctl, gh and the shell"
    yield prose("""You can type the words on the left after `aspen`. Those with `=` work as they are, and so
        do long options with one dash, such as `-field=password`. The others, and all that delete something,
        only print the command to use. **Vault's `kv get`, `put`, `ls`, `delete` and `rollback` are an
        exception:** here those words act on keys, which are not encrypted.

        Inside a clone, you can leave out the repository if `origin` is in the cluster that you address.
        Destructive commands always need it. You can also paste a repository's path or URL, and a secret's
        file. Keys are always taken literally, so `aspen kv put kv/a 1` is [refused](kv.md#new-keys) unless
        the folder `kv/kv/` exists. You can read a secret as `secrets/secret/db` too. To change it by that
        spelling, you need the right to see all engines.""")
    for program in HABITS:
        yield table((f"from {program}", "here"), map(_row, _habits_of(program)))


def everyday() -> Iterator[str]:
    for program, commands in EVERYDAY.items():
        by_words = {habit.typed: habit for habit in _habits_of(program)}
        yield table((f"from {program}", "here"), (_row(by_words[words]) for words in commands))
