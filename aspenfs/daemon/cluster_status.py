"""What a node tells of the cluster: for `cluster/`, `aspen status`, `aspen join` and Prometheus.

Belongs here: choosing from what is known, and wording it. Not here: the facts themselves
(`runtime/membership/cluster_view.py`, `runtime/consensus/replication_lag.py`), figures of this node alone
(`telemetry.py`).
"""

from collections.abc import Callable, Mapping, Sequence, Set
from functools import partial
from typing import Any, NamedTuple

from aspenfs.cluster.clock_rates import ClockRates, Rate
from aspenfs.kv import levels
from aspenfs.runtime.consensus.driver import Consensus
from aspenfs.runtime.consensus.replication_lag import ReplicationLag
from aspenfs.runtime.encoding.shown import for_readers, utc
from aspenfs.runtime.membership import cluster_view
from aspenfs.runtime.membership.cluster_view import Problem
from aspenfs.runtime.membership.members import Members
from aspenfs.runtime.membership.reports import Report, Reports
from aspenfs.runtime.membership.upgrades import Upgrades
from aspenfs.runtime.membership.wall_clocks import wall_clock_problems
from aspenfs.runtime.methods.cluster import Peering
from aspenfs.runtime.snapshots.client import Progress
from aspenfs.runtime.state.quarantine import Quarantine
from aspenfs.runtime.store.divergence import Verdict


class BlobFacts(NamedTuple):
    """Chunks that files of the cluster name."""

    missing: int = 0  # here; they are being fetched
    unavailable: int = 0  # of these no node that is reached has one
    waiting_for_room: int = 0  # these are on others, and do not fit on the disk here


class StateFacts(NamedTuple):
    """What comparing the states of the members has brought to light."""

    verdict: Verdict | None  # the last one
    quarantine: Quarantine | None  # of this node


class ClusterFacts(NamedTuple):
    """Where it is all known. The calls give what holds now."""

    node: int  # this one
    members: Members
    lags: ReplicationLag
    consensus: Consensus
    peering: Peering
    blobs: Callable[[], BlobFacts]
    snapshot: Callable[[], Progress | None]  # that this node is fetching
    states: Callable[[], StateFacts]
    clocks: ClockRates
    troubles: Callable[[], Sequence[Problem]]  # of this node
    reports: Reports  # on those of the others
    upgrades: Upgrades


class Told(NamedTuple):
    fields: Mapping[str, Any]  # of the status
    problems: list[Problem]
    figures: Mapping[str, int | float]


def describe_cluster(facts: ClusterFacts, now_ns: int) -> Told:
    members, consensus, peering = facts.members, facts.consensus, facts.peering
    rows = cluster_view.member_rows(members, facts.lags, peering.network, facts.node,
                                    facts.reports.causes(facts.node),
                                    facts.reports.releases(facts.node))  # fmt: skip
    problems = cluster_view.problems(rows, consensus.configuration, consensus.leader, facts.node, now_ns)
    verdict, quarantine = facts.states()
    name = partial(cluster_view.name_of, members)
    problems = cluster_view.state_problems(verdict, quarantine, facts.node, name) + problems
    reports = facts.reports.latest
    problems += facts.troubles()
    problems += _reported(reports, name, {problem.cause for problem in problems})
    ahead_ns = {facts.node: 0, **{node: report.ahead_ns for node, report in reports.items()}}
    problems += wall_clock_problems(ahead_ns, facts.node, name)
    network, certificates, blobs = peering.network, peering.certificates, facts.blobs()
    if (problem := cluster_view.clock_problem(facts.clocks.doubts, name)) is not None:
        problems.append(problem)
    if blobs.unavailable:
        problems.append(_unavailable(blobs.unavailable))
    shown = [for_readers(row) for row in rows if row["state"] != "removed"]
    fields: dict[str, Any] = {
        "node": facts.node,
        "release": facts.reports.releases(facts.node)[facts.node],
        "leader": cluster_view.name_of(members, consensus.leader) if consensus.leader else None,
        "term": consensus.term,
        "members": shown,
        "listen": peering.settings.listen if network is not None and peering.settings is not None else None,
        "certificate_expires": utc(certificates.expires_ns) if certificates is not None else None,
    }
    fields["feature_level"] = level = facts.upgrades.level
    outdated = facts.upgrades.outdated()
    if outdated:
        missing = [text for needed, text in levels.MISSING.items() if needed > level]
        fields["upgrade"] = {"members": outdated, "until_then": missing}
    rates = facts.clocks.rates
    if rates:
        fields["clocks"] = [{"name": name(node), "gains_ppm": [rate.low_ppm, rate.high_ppm]}
                            for node, rate in rates.items()]  # fmt: skip
    if verdict is not None:
        result = "no majority" if not verdict.digest else "differ" if verdict.differing else "equal"
        fields["states_compared"] = {"result": result, "entry": verdict.index, "at": utc(verdict.time_ns)}
    progress = facts.snapshot()
    if progress is not None:
        fields["snapshot"] = {"from": cluster_view.name_of(members, progress.source), "bytes": progress.bytes,
                              "bytes_total": progress.bytes_total}  # fmt: skip
    figures = {
        "leads": int(consensus.leading),
        "has_leader": int(bool(consensus.leader)),
        "term": consensus.term,
        "members": len(shown),
        "members_unreachable": sum(row["state"] == "unreachable" for row in shown),
        "members_in_trouble": sum(bool(report.problems) for report in reports.values()),
        "blobs_missing": blobs.missing,
        "blobs_unavailable": blobs.unavailable,
        "quarantine": int(quarantine is not None),
        "feature_level": level,
        **_state_figures(verdict),
        **_clock_figures(facts.clocks),
    }
    lag = facts.lags.of(facts.node)
    return Told(fields, problems, figures if lag is None else {**figures, "lag": lag})


def _state_figures(verdict: Verdict | None) -> dict[str, int]:
    """`states_disagree`: they differ, and no majority has the same one."""
    if verdict is None:
        return {"members_diverged": 0, "states_disagree": 0, "states_compared_entry": 0}
    diverged = {*verdict.differing, *verdict.quarantined} if verdict.digest else ()
    disagree = not verdict.digest and verdict.differing != ()
    return {"members_diverged": len(diverged), "states_disagree": int(disagree),
            "states_compared_entry": verdict.index}  # fmt: skip


def _clock_figures(clocks: ClockRates) -> dict[str, int]:
    """`clock_gain_ppm`: what the voter's clock that is least like this one gains on it, in the middle of the
    bounds that are certain; it may be off by `clock_uncertainty_ppm`, either way."""
    figures = {"read_leases_off": int(not clocks.leases_allowed()), "clocks_doubted": len(clocks.doubts)}
    worst = max(clocks.rates.values(), key=lambda rate: abs(_middle(rate)), default=None)
    if worst is None:
        return figures
    return {**figures, "clock_gain_ppm": _middle(worst), "clock_uncertainty_ppm": (worst.width_ppm + 1) // 2}


def _middle(rate: Rate) -> int:
    return (rate.low_ppm + rate.high_ppm) // 2


def _unavailable(count: int) -> Problem:
    return Problem(
        f"{count} chunks of files are on no node that is reached: reading those files gives EIO",
        "start the nodes that are down: one of them has the chunks",
    )


def _reported(reports: Mapping[int, Report], name: Callable[[int], str], known: Set[str]) -> list[Problem]:
    """What other members say is wrong with them, but for the causes that this node has found too."""
    return [Problem(f"{name(node)}: {cause}", f"on {name(node)}: {advice}")
            for node, report in reports.items() for cause, advice in report.problems
            if cause not in known]  # fmt: skip
