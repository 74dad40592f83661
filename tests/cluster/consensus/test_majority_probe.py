"""The probe behind sys/health and sys/leader."""

import trio
from trio.testing import MockClock

from aspenfs import errors, limits
from aspenfs.cluster.consensus.majority_probe import MajorityProbe


class Cluster:
    """A store whose barrier takes `delay_s`, and then raises `error` if there is one."""

    leader, delay_s, error = 1, 0, None

    async def barrier(self):
        await trio.sleep(self.delay_s)
        if self.error is not None:
            raise self.error


def test_probe_waits_out_an_election_but_not_a_lost_majority():
    cluster = Cluster()
    probe = MajorityProbe(cluster, lambda: cluster.leader)

    async def probed(leader, delay_s, error=None):
        cluster.leader, cluster.delay_s, cluster.error = leader, delay_s, error
        began = trio.current_time()
        return await probe(), trio.current_time() - began

    async def main():
        assert await probed(0, 1) == (True, 1)
        assert await probed(1, 10) == (
            False,
            limits.MAJORITY_PROBE_S,
        )  # it hears a leader that cannot hear it
        assert await probed(0, 10) == (False, 0)
        assert await probed(1, 0) == (True, 0)
        assert await probed(1, 0, errors.NoQuorum("cut off")) == (False, 0)

    trio.run(main, clock=MockClock(autojump_threshold=0))
