"""The clock of a member whose host is a year ahead of the other voters."""

from types import SimpleNamespace

from aspenfs.cluster_time import ClusterClock

YEAR_NS = 365 * 86_400 * 10**9


def a_year_ahead(true_clock, voter_count=2):
    """With two voters no majority agrees on the time. With three, the others outvote this member."""

    def note_others():
        for node in voters[1:]:
            clock.note(node, ahead_ns=-YEAR_NS)

    async def ask_members():
        note_others()

    voters = range(1, voter_count + 1)
    host = SimpleNamespace(
        time_ns=lambda: true_clock.time_ns() + YEAR_NS, monotonic_ns=true_clock.monotonic_ns
    )
    clock = ClusterClock(host)
    clock.join(1, lambda: voters, ask_members)
    note_others()
    return clock
