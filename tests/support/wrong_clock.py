"""The clock of a member whose host is a year ahead of the other voters."""

from types import SimpleNamespace

from aspenfs.state_machine.clocks.cluster_time import ClusterClock, agreed_clock

YEAR_NS = 365 * 86_400 * 10**9


def a_year_ahead(true_clock, voter_count=2, *, has_compared=True):
    """With two voters no majority agrees on the time. With three, the others outvote this member.

    Unless it `has_compared`, the member learns of the others' time only when it asks them, as after a jump.
    """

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
    if has_compared:
        note_others()
    return clock


def just_jumped(true_clock, voter_count=3):
    """Returns the clock for requests of a member that has not yet compared its wrong time."""
    return agreed_clock(a_year_ahead(true_clock, voter_count, has_compared=False))
