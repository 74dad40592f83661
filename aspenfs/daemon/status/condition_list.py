"""The one list of conditions, from which the status, `cluster/`, the page, the metrics and the events come.

It joins what this node observes of the cluster (`cluster.py`), its own checks (`health_checks.py`), and what
the other members report about themselves. Nothing is stored, so the list needs no quorum and no disk space.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from aspenfs.monitoring.conditions import OTHER_PROBLEM, PROBLEM, Condition

if TYPE_CHECKING:  # a client does not load the cluster
    from aspenfs.cluster.members.reports import MemberReport

_Key = tuple[str, str, str]


def _key(condition: Condition) -> _Key:
    """Returns what identifies a condition while the figures in its cause change."""
    return condition.name, condition.member, condition.subject


class ConditionStarts:
    """Turns findings into conditions by adding the time at which each was first found."""

    def __init__(self, time_ns: Callable[[], int]) -> None:
        self._time_ns = time_ns
        # The start of each condition of the last `date`. One that is missing once starts anew.
        self._since_ns: dict[_Key, int] = {}

    def date(
        self, findings: Iterable[tuple[str, str]], node: int, name: Callable[[int], str]
    ) -> list[Condition]:
        """Returns the conditions for all present findings of `node`. `name` gives the name of a node."""
        dated = []
        now_ns = self._time_ns()
        for finding in map(OTHER_PROBLEM.by_default, findings):
            kind = finding.kind
            subject = finding.subject
            reporter = 0 if kind.is_shared or finding.members else node
            if finding.members:
                members = finding.members
            elif kind.is_shared:
                members = [""]  # the whole cluster
            else:
                members = [name(node)]
            for member in members:
                since_ns = self._since_ns.get((kind.name, member, subject), now_ns)
                dated.append(
                    Condition(kind.name, member, kind.severity, since_ns, *finding, subject, reporter)
                )
        self._since_ns = {_key(condition): condition.since_ns for condition in dated}
        return dated

    def adopt(self, reported: Iterable[Condition]) -> None:
        """Moves a condition's start back if another member has found the same condition earlier."""
        for condition in reported:
            if condition.since_ns < self._since_ns.get(_key(condition), 0):
                self._since_ns[_key(condition)] = condition.since_ns


class ConditionList:
    """The conditions of all members as one node sees them. `checks` returns that node's own findings."""

    def __init__(
        self,
        node: int,
        name: Callable[[int], str],
        checks: Callable[[], Sequence[tuple[str, str]]],
        time_ns: Callable[[], int],
        mark_muted: Callable[[Iterable[Condition]], list[Condition]] = lambda unmarked: list(unmarked),
    ) -> None:
        self._mark_muted = mark_muted
        self._node = node
        self._name = name
        self._checks = checks
        self._starts = ConditionStarts(time_ns)
        self._observed: Sequence[tuple[str, str]] = ()
        self.latest: Sequence[Condition] = ()  # of the last `update`, which runs twice a second

    def own(self) -> list[Condition]:
        """Returns what this node finds by itself, the problems first."""
        return _ranked(self._starts.date([*self._observed, *self._checks()], self._node, self._name))

    def update(
        self, observed: Sequence[tuple[str, str]], reports: Mapping[int, MemberReport]
    ) -> Sequence[Condition]:
        """Returns the conditions of all members, the problems first.

        `observed` is what this node sees of the cluster, and `reports` what the others have last sent.
        """
        self._observed = observed
        reported: list[Condition] = []
        for node, report in reports.items():
            # Each member finds a condition with the node 0 by itself, so only its start is of use.
            self._starts.adopt(condition for condition in report.conditions if not condition.node)
            reported += (condition for condition in report.conditions if condition.node == node)
        # A member's report about itself replaces what this node has observed of it under the same name.
        first_hand = {(condition.name, condition.member) for condition in reported}
        own_conditions = [
            condition
            for condition in self.own()
            if condition.node or (condition.name, condition.member) not in first_hand
        ]
        self.latest = _ranked(self._mark_muted(own_conditions + reported))
        return self.latest


def _ranked(conditions: Iterable[Condition]) -> list[Condition]:
    return sorted(conditions, key=lambda condition: condition.severity != PROBLEM)


def status_fields(conditions: Sequence[Condition], own: int = 0) -> dict[str, list[dict[str, Any]]]:
    """Returns the status fields `conditions`, `problems` and `warnings`.

    The last two have only a cause and an advice, so these texts begin with the member's name if it is not the
    node `own`. They leave out a cause that they already have from `own`.
    """
    fields = {"conditions": [condition.fields() for condition in conditions], "problems": [], "warnings": []}
    own_causes = set()
    for condition in conditions:
        cause = condition.cause
        advice = condition.advice
        if cause in own_causes:
            continue
        if condition.node in (0, own):
            own_causes.add(cause)
        else:
            cause = f"{condition.member}: {cause}"
            advice = f"on {condition.member}: {advice}"
        field = "problems" if condition.severity == PROBLEM else "warnings"
        fields[field].append({"cause": cause, "advice": advice})
    return fields


def series(conditions: Iterable[Condition]) -> Mapping[str, int]:
    """Returns the metrics that count the conditions by name, member and severity."""
    quoted = json.JSONEncoder(ensure_ascii=False).encode
    counts = Counter[str]()
    for condition in conditions:
        labels = (
            f'{{name="{condition.name}",member={quoted(condition.member)},severity="{condition.severity}"}}'
        )
        counts[f"condition{labels}"] += 1
        if condition.is_muted:
            counts[f"condition_muted{labels}"] += 1
    return counts
