"""Writes the tables at the end of docs/migrating.md, from `aspenfs/console/habit_table.py`."""

from collections.abc import Iterator

from aspenfs.console.habit_table import HABITS, VAULT_KV, Habit, near, spelled_out
from tools.reference_pages.markdown import names, table


def _row(habit: Habit) -> tuple[str, str]:
    typed = names(habit.typed.split(", "))
    if habit.on:
        typed += f" on {names(habit.on.split(', '))}"
    if habit.is_same and habit.typed.startswith("-"):
        return typed, f"= `{habit.ours[0]}`" if habit.ours[0] else "= the default"
    lines = (spelled_out(one).partition(", ") for one in habit.ours)
    ours = "; ".join(f"`{command}`{comma}{remark}" for command, comma, remark in lines)
    return typed, f"= {ours}" if habit.is_same else ours


def blocks() -> Iterator[str]:
    for program, habits in HABITS.items():
        first = [near(*pair) for pair in VAULT_KV.items()] if program == "vault" else []
        yield table((f"from {program}", "here"), map(_row, [*first, *habits]))
