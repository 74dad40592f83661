"""Members agree on what compaction spares of brief keys, and on the reach, through power failures."""

from itertools import count, islice

import pytest

from aspenfs.limits import MIB
from aspenfs.state_machine import levels
from aspenfs.state_machine.apply import state_hash
from aspenfs.state_machine.history.attribution import Writer, WritingAs
from aspenfs.state_machine.types import delete, put
from tests.sim.scenario import Scenario


def write(scenario, *operations):
    with WritingAs(Writer(uid=0)):
        answer = scenario.txn(scenario.leader(), [], list(operations))
    assert answer.result().succeeded


def spare_all(scenario):
    write(scenario)
    for _ in range(2):  # the second run drops the excess of the first
        leader = scenario.leader()
        engine = scenario[leader].engine
        command = engine.spare_command(engine.revision, MIB // 64)
        while scenario.submit(leader, command).result():
            pass


@pytest.mark.parametrize("seed", range(3))
def test_members_spare_alike_across_the_rise_to_level_10_and_power_failures(seed):
    with Scenario(3, seed=seed) as scenario:
        numbers = count()
        for level in levels.FOLDER_HISTORY, levels.LONG_HISTORY, levels.LONG_HISTORY:
            leader = scenario.leader()
            scenario.submit(leader, scenario[leader].engine.level_command(level)).result()
            write(scenario, put(b"k/conf", b"good"))
            write(scenario, put(b"k/conf", b"bad"))
            for number in islice(numbers, 25):
                write(
                    scenario, put(b"k/job%d" % number, bytes(900)), put(b"k/tmp%d" % number, b"%d" % number)
                )
                write(scenario, delete(b"k/job%d" % number))
                write(scenario, delete(b"k/tmp%d" % number), put(b"k/state", b"%d" % number))
            spare_all(scenario)
            scenario.down(leader, power=True)
            scenario.leader()
            scenario.start(leader)
            scenario.settle()
            engines = [scenario[node].engine for node in scenario.nodes]
            assert len({state_hash(engine.overlay) for engine in engines}) == 1
            has_earlier_value = len(engines[0].past_values(b"k/conf")) > 1
            assert has_earlier_value == (level == levels.LONG_HISTORY)
        assert len({engine.reach() for engine in engines}) == 1
