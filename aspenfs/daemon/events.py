"""What has happened in the cluster lately, as this node saw it: `cluster/events`.

Belongs here: noticing changes of leader, members, connections and health, and keeping the last of them. It
looks now and then, so what comes and goes between two looks is not told; the log has everything.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import trio

from aspenfs.limits import EVENTS_MAX
from aspenfs.runtime.encoding.shown import utc

_LOOK_S: Final = 0.5


class Event(NamedTuple):
    time_ns: int  # wall clock
    text: str


class Member(NamedTuple):
    name: str
    role: str
    state: str


class View(NamedTuple):
    """What is compared from one look to the next."""

    leader: str
    term: int
    members: Mapping[int, Member]  # by id: names need not be unique
    problems: frozenset[str]
    feature_level: int
    has_network: bool = False


class Events:
    """The last ones, oldest first. Many make room at once: between those times the file only grows, and
    `tail -f` can follow it."""

    def __init__(self, status: Callable[[], Mapping[str, Any]], time_ns: Callable[[], int]) -> None:
        """`status` gives leader, term, members, problems and feature_level, as that of the daemon does."""
        self._status, self._time_ns = status, time_ns
        self._last: View | None = None
        self.kept: list[Event] = []

    def for_status(self) -> list[dict[str, str]]:
        """As the status has them."""
        return [{"time": utc(event.time_ns), "text": event.text} for event in self.kept]

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            self.note_changes()
            await trio.sleep(_LOOK_S)

    def note_changes(self) -> None:
        """Notes how the status differs from that of the last call."""
        now = _view(self._status())
        if self._last is not None:
            for text in differences(self._last, now):
                self.note(text)
        self._last = now

    def note(self, text: str) -> None:
        """Adds an event that has just happened."""
        if len(self.kept) == EVENTS_MAX:
            del self.kept[: EVENTS_MAX // 2]
        self.kept.append(Event(self._time_ns(), text))


def _view(status: Mapping[str, Any]) -> View:
    members = {int(row["id"]): Member(str(row["name"]), role.replace("leader", "voter"), str(row["state"]))
               for row in status.get("members", ()) if (role := str(row["role"])) != "none"}  # fmt: skip
    has_network = any(row["state"] == "here" and row.get("addresses") for row in status.get("members", ()))
    problems = frozenset(str(problem["cause"]) for problem in status.get("problems", ()))
    return View(str(status.get("leader") or ""), int(status.get("term") or 0), members, problems,
                int(status.get("feature_level") or 0), has_network)  # fmt: skip


def differences(before: View, now: View) -> Iterator[str]:
    """In the order in which a person would ask."""
    if (before.leader, before.term) != (now.leader, now.term) and now.leader:
        yield f"{now.leader} leads, term {now.term}"
    elif before.leader and not now.leader:
        yield f"no leader, term {now.term}"
    members = {**before.members, **now.members}
    names = Counter(member.name for member in members.values())
    for node, (name, role, state) in sorted(members.items(), key=lambda item: (item[1].name, item[0])):
        label = name if names[name] == 1 else f"{name} ({node})"
        old = before.members.get(node)
        is_introduced = state == "here" and now.has_network and not before.has_network  # it was alone
        if old is None or old.name != name or is_introduced:
            yield f"{label} joined as a {role}"
        elif node not in now.members:
            yield f"{label} is no member any more"
        elif old.role != role:
            yield f"{label} is a {role} now"
        elif old.state != state:
            yield f"{label}: {state}"
    if before.feature_level != now.feature_level:
        yield f"feature level {now.feature_level} is in force"
    for problem in sorted(now.problems - before.problems):
        yield f"problem: {problem}"
    for problem in sorted(before.problems - now.problems):
        yield f"over: {problem}"
