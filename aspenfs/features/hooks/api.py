"""What hooks offer to the restore of a backup."""

from dataclasses import replace

from aspenfs.features.hooks.core import rows
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.types import Operation, prefix_end, put


def pauses(engine: Engine) -> dict[str, Operation]:
    """Returns, by the name of each hook that is not paused, the operation that pauses it."""
    return {
        key.removeprefix(rows.PROGRESS).decode(): put(key, replace(hook, paused=True).encode())
        for key, row in engine.range(rows.PROGRESS, prefix_end(rows.PROGRESS))
        if not (hook := rows.HookProgress.decode(row.value)).paused
    }
