"""The search for bursts among many heartbeats."""

import trio

from aspenfs.features.kv.service.history import burst_lines
from aspenfs.state_machine import levels
from aspenfs.state_machine.types import put
from tests.features.kv.service.rewinding import Keys
from tests.support.cluster.nodes import in_trio_without_leaks


async def commands_and_turns(keys):
    """Returns the printed commands, and how often another task could run meanwhile."""
    turn_count = 0

    async def take_turns():
        nonlocal turn_count
        while True:
            await trio.lowlevel.checkpoint()
            turn_count += 1

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take_turns)
        commands = await keys.commands()
        nursery.cancel_scope.cancel()
    return commands, turn_count


@in_trio_without_leaks
async def test_each_pass_over_the_steps_lets_other_tasks_run(monkeypatch):
    keys = Keys()
    await keys.store.require_level(levels.FOLDER_HISTORY)
    await keys.write(put(b"k/app/a", b""), put(b"k/app/b", b""), after_s=1)
    for number in range(100):
        await keys.write(put(b"k/app/beat", b"%d" % number), after_s=1)
    commands, turn_count = await commands_and_turns(keys)
    monkeypatch.setattr(burst_lines, "_STEPS_A_TURN", 2)
    paced_commands, paced_turn_count = await commands_and_turns(keys)
    assert paced_commands == commands != set()
    assert paced_turn_count - turn_count > 125  # three passes have 50 each
