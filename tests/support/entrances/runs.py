"""Records short histories through all entrances at once, and has each one judged when its calls have ended.

A history is about one new name, and has a few rounds. In a round, some callers change the name at the same
moment, and then some read it. A caller that a fault holds up is left behind: the others go on, and its calls
join their history when they end. For `tools/stress entrances` and a short test.

Some histories consist of *duels*: the client and its own member both replace the name, while the client's
other callers read it. The member's change then often reaches the client together with the reply to its own.
These names have a folder of their own, since that race is rare in one that the other members change too.
"""

import itertools
import random
import select
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tests.support.entrances import verdicts
from tests.support.entrances.caller import PREPARATIONS, Burst
from tests.support.entrances.hosts import DUELS, Caller, Hosts
from tests.support.entrances.verdicts import MOUNTS, Outcome, Record
from tests.support.waiting import DEADLINE_S, pause

SUBJECTS: Final = ("keys", "keys", "keys", "secrets", "secrets", "files", "files", "locked-files")
_STAGED: Final = ("replace", "create")  # they need a temporary file
_ROUNDS: Final = 5
_CHANGERS: Final = (2, 4)  # in a round, at least and at most
_DUELS_SHARE: Final = 0.2  # of the histories whose subject can be replaced
_DUEL_READS: Final = 6  # of each caller that reads meanwhile
_READERS: Final = 3  # at the end of a round
_DELAY_S_MAX: Final = 0.007  # before a change, so that the calls meet in each of their phases
_PATIENCE_S: Final = 0.5  # after which a round goes on without a caller
_HANG_S: Final = 2 * DEADLINE_S
_CALM_S: Final = (1.0, 3.0)  # before each fault
# The errors that a fault may cause. Without one, only a refusal is expected.
_ERRORS_OF_FAULTS: Final = {
    *("EIO", "ETIMEDOUT", "ENOTCONN", "ECONNABORTED", "ENOKEY", "ENOLCK"),
    *("ECONNREFUSED", "ECONNRESET", "EPIPE", "RemoteDisconnected", "HTTP 503"),
    *("Unreachable", "NoQuorum", "OutcomeUnknown", "Sealed"),
}


def actions(subject: str, entrance: str) -> tuple[str, ...]:
    """Returns the actions that an entrance makes atomic. One that is listed twice is twice as likely."""
    if subject == "locked-files":
        return ("read", "write", "cas")
    if subject == "files":
        return ("read", "replace", "replace", "replace", "create", "remove")
    if entrance in MOUNTS:
        return ("read", "write", "write", "replace", "replace", "create", "remove")
    return ("read", "write", "write", "cas", "cas", "remove")


@dataclass
class History:
    subject: str
    name: str
    records: list[Record] = field(default_factory=list)

    def has_staged(self, value: str) -> bool:
        calls = (record.call for record in self.records)
        return any(call.action == "stage" and call.values == [value] and not call.error for call in calls)


class Change(NamedTuple):
    entrance: str
    action: str
    value: str


class Errand(NamedTuple):
    """A burst that a caller has not answered yet."""

    history: History
    entrance: str
    sent: float


class Run:
    """The load on some hosts, and its counts. `say` gets a line for each fault and each finding.

    With `doctors`, one read of each history is made stale before it is judged, where that is possible.
    """

    def __init__(
        self,
        hosts: Hosts,
        seed: int,
        say: Callable[[str], object],
        *,
        subjects: tuple[str, ...] = SUBJECTS,
        doctors: bool = False,
    ) -> None:
        self._hosts = hosts
        self._seed = seed  # it is part of each name, so that several runs can use the same hosts
        self._rng = random.Random(seed)
        self._faults_rng = random.Random(f"faults {seed}")
        self._say = say
        self._subjects = subjects
        self._doctors = doctors
        self._numbers = itertools.count(1)
        self._errands: dict[Caller, Errand] = {}  # from the sending of a burst until its answer
        self._unjudged: list[History] = []
        self._is_stopping = False
        self.findings: list[str] = []
        self.outcomes = Counter[Outcome]()
        # Counts the answered calls of the decided histories, by subject and entrance.
        self.calls = Counter[tuple[str, str]]()
        self.errors = Counter[str]()
        self.faults = Counter[str]()

    def run(self, is_enough: Callable[[], bool]) -> None:
        """Records and judges histories until `is_enough`, and then those that are still open."""
        while not is_enough():
            self._record_history()
            self._judge_ended()
        while self._errands:
            self._receive(list(self._errands))
        self._judge_ended()
        for traceback in self._hosts.tracebacks():
            self.find(traceback)

    def run_with_faults(self, is_enough: Callable[[], bool], faults: Iterable[str]) -> None:
        """Like `run`, while faults happen one after the other. It also ends when they do."""

        def strike_all() -> None:
            for fault in faults:
                pause(self._faults_rng.uniform(*_CALM_S))
                if self._is_stopping or is_enough():
                    return
                self.faults[fault] += 1
                self._say(f"{fault}: {self._hosts.strike(fault, self._faults_rng)}, healed")
            pause(_CALM_S[0])

        with ThreadPoolExecutor(1) as pool:
            striking = pool.submit(strike_all)
            try:
                self.run(striking.done)
            finally:
                self._is_stopping = True
        striking.result()

    # --- recording ---

    def _record_history(self) -> None:
        subject = self._rng.choice(self._subjects)
        has_duels = "replace" in actions(subject, "mount") and self._rng.random() < _DUELS_SHARE
        name = f"name-{self._seed}-{next(self._numbers)}"
        history = History(subject, f"{DUELS}/{name}" if has_duels else name)
        self._unjudged.append(history)
        able = [caller for caller in self._hosts.callers if history.subject in caller.entrances]
        for _ in range(_ROUNDS):
            if has_duels:
                self._duel(history, able)
            else:
                self._change_at_random(history, able)
            readers = self._choose(able, _READERS)
            for caller in readers:
                entrance = self._rng.choice(caller.entrances[history.subject])
                self._send(caller, history, entrance, [("read", "")])
            self._receive(readers or able)

    def _change_at_random(self, history: History, able: list[Caller]) -> None:
        changes = {}
        for caller in self._choose(able, self._rng.randint(*_CHANGERS)):
            entrance = self._rng.choice(caller.entrances[history.subject])
            action = self._rng.choice(actions(history.subject, entrance))
            changes[caller] = Change(entrance, action, self._new_value())
        for caller, (entrance, action, value) in self._stage(history, changes).items():
            delay_s = self._rng.uniform(0, _DELAY_S_MAX)
            self._send(caller, history, entrance, [(action, value), ("read", "")], delay_s)
        self._receive(changes)

    def _duel(self, history: History, able: list[Caller]) -> None:
        """The client's saver begins first, and reads as soon as both renames have returned."""
        on_client = [caller for caller in able if caller.host is self._hosts.client]
        on_member = [
            caller
            for caller in able
            if caller.host is self._hosts.serving and "mount" in caller.entrances[history.subject]
        ]
        savers = self._choose(on_client, 1)
        changes = {caller: Change("client", "replace", self._new_value()) for caller in savers}
        for caller in self._choose(on_member, 1):
            changes[caller] = Change("mount", "replace", self._new_value())
        changes = self._stage(history, changes)
        for caller in self._choose([caller for caller in on_client if caller not in savers], len(on_client)):
            self._send(caller, history, "client", [("read", "")] * _DUEL_READS)
        for caller, (entrance, action, value) in changes.items():
            delay_s = 0 if caller in savers else self._rng.uniform(0, _DELAY_S_MAX)
            self._send(caller, history, entrance, [(action, value)], delay_s)
        self._receive(changes)
        for caller in self._choose(savers, 1):
            self._send(caller, history, "client", [("read", "")])
        self._receive(on_client)

    def _stage(self, history: History, changes: dict[Caller, Change]) -> dict[Caller, Change]:
        """Has temporary files written beforehand, so that renames and links meet the other changes. Returns
        the changes that can begin now.
        """
        for caller, (entrance, action, value) in changes.items():
            if action in _STAGED:
                self._send(caller, history, entrance, [("stage", value)])
        self._receive(changes)
        return {
            caller: change
            for caller, change in changes.items()
            if change.action not in _STAGED or history.has_staged(change.value)
        }

    def _choose(self, callers: Sequence[Caller], count: int) -> list[Caller]:
        """Returns up to `count` of these callers that are free."""
        free = [caller for caller in callers if caller not in self._errands]
        return self._rng.sample(free, min(count, len(free)))

    def _send(
        self,
        caller: Caller,
        history: History,
        entrance: str,
        steps: list[tuple[str, str]],
        delay_s: float = 0,
    ) -> None:
        self._errands[caller] = Errand(history, entrance, time.monotonic())
        caller.send(Burst(history.subject, entrance, history.name, steps, delay_s))

    def _new_value(self) -> str:
        """The lengths differ, so that a read which is cut at another value's size shows."""
        return f"v{next(self._numbers)}" + "x" * self._rng.randrange(1, 5)

    def _receive(self, awaited: Collection[Caller]) -> None:
        """Takes all answers that come until the awaited callers have answered, or the patience ends."""
        end = time.monotonic() + _PATIENCE_S
        while self._errands.keys() & awaited and (left_s := end - time.monotonic()) > 0:
            for caller in select.select(list(self._errands), [], [], left_s)[0]:
                errand = self._errands.pop(caller)
                for call in caller.receive():
                    errand.history.records.append(Record(str(caller.host), errand.entrance, call))
        for caller, errand in self._errands.items():
            hangs = time.monotonic() > errand.sent + _HANG_S
            assert not hangs, f"a call on {errand.history.subject} hangs: {caller.host}, {errand.entrance}"

    # --- judging ---

    def _judge_ended(self) -> None:
        open_names = {errand.history.name for errand in self._errands.values()}
        for history in self._unjudged:
            if history.name not in open_names:
                self._judge(history)
        self._unjudged = [history for history in self._unjudged if history.name in open_names]

    def _judge(self, history: History) -> None:
        subject = history.subject
        for record in history.records:
            if record.call.error:
                self._count_error(history, record)
        records = [record for record in history.records if record.call.action not in PREPARATIONS]
        if self._doctors:
            records = verdicts.doctored(records) or records
        outcome = verdicts.judge(subject, records)
        self.outcomes[outcome] += 1
        if outcome is not Outcome.UNDECIDED:
            self.calls.update((subject, record.entrance) for record in records if not record.call.error)
        if outcome is Outcome.ANOMALY:
            calls = verdicts.describe(verdicts.shrunk(subject, records))
            self.find(f"no order explains these calls on {history.name} in {subject}:\n{calls}")

    def _count_error(self, history: History, record: Record) -> None:
        error = record.call.error
        self.errors[error] += 1
        is_of_fault = self.faults and error in _ERRORS_OF_FAULTS
        if not (record.is_refused or is_of_fault):
            calls = verdicts.describe([other for other in history.records if other.overlaps(record)])
            self.find(f"a call on {history.name} in {history.subject} has failed with {error}:\n{calls}")

    def find(self, text: str) -> None:
        self.findings.append(text)
        self._say(f"FINDING: {text}")
