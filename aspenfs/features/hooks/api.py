"""What hooks offer to the restore of a backup."""

from dataclasses import replace

from aspenfs.features.hooks.core import rows
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.types import Operation, prefix_end, put


def pauses(engine: Engine) -> dict[str, Operation]:
    """Returns, by a hook's name, the operation that pauses it. Hooks that an operator has paused get none."""
    operations = {}
    for key, row in engine.range(rows.PROGRESS, prefix_end(rows.PROGRESS)):
        progress = rows.HookProgress.decode(row.value)
        if not progress.paused or progress.is_restored:
            paused = replace(progress, paused=True, is_restored=True)
            operations[key.removeprefix(rows.PROGRESS).decode()] = put(key, paused.encode())
    return operations
