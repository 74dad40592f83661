"""What hooks offer to the restore of a backup."""

from dataclasses import replace

from aspenfs.features.hooks.core import rows
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.types import Operation, prefix_end, put


def pauses(engine: Engine) -> dict[str, Operation]:
    """Returns, by the name of each hook that only a restore would pause, the operation that does so."""
    return {
        key.removeprefix(rows.PROGRESS).decode(): put(
            key, replace(hook, paused=True, is_restored=True).encode()
        )
        for key, row in engine.range(rows.PROGRESS, prefix_end(rows.PROGRESS))
        if not (hook := rows.HookProgress.decode(row.value)).paused or hook.is_restored
    }
