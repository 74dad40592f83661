"""Sends each request to a real etcd and to another server, and compares the answers.

Requests name etcd's revisions. Each change of keys pairs one of them with one of the other server's, and
requests and answers are translated by these pairs. So the order of revisions is compared, but not their
numbers.
"""

import json
import random
import re
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from http.client import HTTPException, HTTPResponse
from typing import Any

from tools.stress_runs.etcd_comparison.requests import CHANGED_TWICE, EDGES, FUTURE, Requests
from tools.stress_runs.etcd_comparison.servers import Server, encode

UNIMPLEMENTED = 12  # gRPC's code
ROUND_REQUESTS = 60
_READS = ("kv/range", "lease/timetolive", "lease/leases", "lease/keepalive")
_FAULTS = ("lease not found", "key not found", "future revision")  # one request can have several of them
_OF_THE_SERVER = ("cluster_id", "member_id", "raft_term", "details")


class Diverged(Exception):
    """The two servers may have different keys now, so the round ends."""


def _translated(value: Any, translate: Callable[[int, str], Any], name: str = "") -> Any:
    """A request or an answer with each revision translated, and without what identifies a server."""
    if isinstance(value, dict):
        # etcd numbers the parts of a transaction by whether a change precedes them.
        dropped = ("header",) if name.startswith("response_") else _OF_THE_SERVER
        return {part: _translated(value[part], translate, part) for part in value if part not in dropped}
    if isinstance(value, list):
        items = [_translated(item, translate) for item in value]
        return sorted(items, key=str) if name in ("keys", "leases") else items  # etcd has them in a hash map
    return translate(int(value), name) if name.endswith("revision") else value


def _differences(theirs: Any, ours: Any, path: str = "") -> Iterator[str]:
    if isinstance(theirs, dict) and isinstance(ours, dict):
        for name in theirs | ours:
            yield from _differences(theirs.get(name), ours.get(name), f"{path}.{name}")
    elif isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        for pair in zip(theirs, ours, strict=True):
            yield from _differences(*pair, path)
    elif theirs != ours:
        yield path[1:]


class Comparison:
    """`examples` has the shortest example of each kind of difference, and `counts` how often it occurred."""

    def __init__(self, etcd: Server, other: Server) -> None:
        self._etcd, self._other = etcd, other
        self._theirs: list[int] = []  # the revisions of this round; each is paired with that of `_ours`
        self._ours: list[int] = []
        self._label = ""
        self.examples: dict[str, str] = {}
        self.counts: Counter[str] = Counter()
        self.sent: Counter[str] = Counter()

    def edges(self) -> None:
        """Sends the requests at the limits. Their differences are kinds of their own."""
        self._label = "at a limit: "
        for request in EDGES:
            self._reset()
            try:
                self._ask(*request)
            except Diverged:
                continue
        for filters in ([], ["NOPUT"], ["NODELETE"]):
            for operations in CHANGED_TWICE:
                self._reset()
                with ExitStack() as stack:
                    create = {"key": b"a", "range_end": b"\0", "prev_kv": True, "filters": filters}
                    (watch,) = self._watch({"create_request": create}, stack)
                    self._ask("kv/txn", {"success": operations})
                    self._events(*watch)
        self._label = ""

    def round(self, generator: random.Random) -> None:
        """Sends random requests, then compares the events of the watches, all keys, and a compaction."""
        self._reset()
        requests = Requests(generator, self._theirs)
        try:
            with ExitStack() as stack:
                watches = []
                for _ in range(ROUND_REQUESTS):
                    path, request = requests.any()
                    if path == "watch":
                        watches += self._watch(request, stack)
                    else:
                        self._ask(path, request)
                self._ask("kv/range", {"key": b"\0", "range_end": b"\0"})
                for watch in watches:
                    self._events(*watch)
                if len(self._theirs) > 2:
                    self._compact(generator.choice(self._theirs[2:]), requests, stack)
        except Diverged:
            self.sent["rounds that ended early"] += 1

    def _compact(self, revision: int, requests: Requests, stack: ExitStack) -> None:
        for compacted in (revision, revision, self._theirs[1]):
            self._ask("kv/compaction", {"revision": compacted})
        for near in (revision - 1, revision):
            self._ask("kv/range", requests.range() | {"revision": near})
        create = {"key": b"a", "start_revision": revision - 1}
        for request, *streams in self._watch({"create_request": create}, stack):
            self._compare("watch compacted", request, *map(_next, streams))

    def _reset(self) -> None:
        for server, revisions in ((self._etcd, self._theirs), (self._other, self._ours)):
            for lease in server.ask("lease/leases", {}).get("leases", ()):
                server.ask("lease/revoke", lease)
            server.ask("kv/deleterange", {"key": b"\0", "range_end": b"\0"})
            revisions[:] = [int(server.ask("kv/put", {"key": b"b"})["header"]["revision"])]

    def _to_ours(self, revision: int, _: str) -> int:
        return self._ours[self._theirs.index(revision)] if 0 < revision < FUTURE else revision

    def _to_theirs(self, revision: int, name: str) -> int | str:
        """A header may have any revision up to the next change of keys; a key must have that of a change."""
        index = bisect_right(self._ours, revision) - 1
        if index < 0 or (name != "revision" and self._ours[index] != revision):
            return f"{revision}, which is no change of keys"
        return self._theirs[index]

    def _ask(self, path: str, request: dict[str, Any]) -> None:
        ours = self._other.ask(path, _translated(request, self._to_ours))
        if ours.get("code") == UNIMPLEMENTED:  # etcd does not get it, and so keeps the same keys
            self._note(f"unimplemented: {ours['message']}", path, request, "not asked", ours)
            return
        theirs = self._etcd.ask(path, request)
        revision = int(theirs.get("header", {}).get("revision", 0))
        if revision > self._theirs[-1] and "header" in ours:
            self._theirs.append(revision)
            self._ours.append(int(ours["header"].get("revision", 0)))
        if path == "lease/timetolive":
            for answer in (theirs, ours):
                if 0 <= int(answer.get("grantedTTL", -9)) - int(answer.get("TTL", 0)) < 300:
                    answer["TTL"] = "a little less than granted"
        is_same = self._compare(path, request, theirs, ours)
        if not is_same and path not in _READS and ("header" in theirs or "header" in ours):
            raise Diverged

    def _watch(self, request: dict[str, Any], stack: ExitStack) -> list[Any]:
        """Opens a watch on both servers. Returns it in a list, which is empty if it was refused."""
        streams = [
            stack.enter_context(closing(server.open("watch", asked)))
            for server, asked in ((self._etcd, request), (self._other, _translated(request, self._to_ours)))
        ]
        theirs, ours = map(_next, streams)
        is_open = self._compare("watch", request, theirs, ours) and not theirs.get("canceled")
        return [(request, *streams)] if is_open else []

    def _events(self, request: dict[str, Any], theirs: HTTPResponse, ours: HTTPResponse) -> None:
        """Compares a watch's events up to a last change, which passes each filter."""
        create = request["create_request"]
        self._ask("kv/put", {"key": create["key"]})
        if create.get("filters") == ["NOPUT"]:
            self._ask("kv/deleterange", {"key": create["key"]})
        expected, found = _until(theirs, self._theirs[-1]), _until(ours, self._ours[-1])
        if _translated(expected, lambda revision, _: revision) != _translated(found, self._to_theirs):
            wanted = {*map(_change, expected["events"])}
            net = [event for event in self._net_events(create.get("prev_kv")) if _change(event) in wanted]
            if net != expected["events"]:
                self._note("events: only the net change", "events", request, expected, found)
                expected["events"] = net
        self._compare("events", request, expected, found)

    def _net_events(self, with_previous: bool | None) -> Iterator[dict[str, Any]]:
        """Yields etcd's events of this round, with only the net change of a key in each revision."""
        create = {"key": b"\0", "range_end": b"\0", "start_revision": self._theirs[0], "prev_kv": True}
        changes = defaultdict(list)
        with closing(self._etcd.open("watch", {"create_request": create})) as stream:
            _next(stream)
            for event in _until(stream, self._theirs[-1])["events"]:
                changes[_change(event)[:2]].append(event)
        for events in changes.values():
            previous, last = events[0].pop("prev_kv", None), events[-1]
            last.pop("prev_kv", None)
            if previous or last.get("type") != "DELETE":
                yield last | ({"prev_kv": previous} if previous and with_previous else {})

    def _compare(self, path: str, request: Any, theirs: Any, ours: Any) -> bool:
        self.sent[path] += 1
        theirs, ours = _translated(theirs, lambda revision, _: revision), _translated(ours, self._to_theirs)
        if "message" not in theirs and not theirs.get("header"):  # etcd leaves some headers out, or empty
            theirs["header"] = ours["header"] = {}
        if theirs == ours:
            return True
        messages = {theirs.get("message"), ours.get("message")}
        if len(messages) == 2 and all(str(text).endswith(_FAULTS) for text in messages):
            kind = "another fault is reported"
        elif len(messages) == 2:
            kind = f"etcd: {theirs.get('message', 'done')}; aspenfs: {ours.get('message', 'done')}"
        else:
            kind = " ".join(sorted(set(_differences(theirs, ours))))
        while theirs.get("events") and theirs["events"][:1] == ours.get("events", [])[:1]:
            del theirs["events"][0], ours["events"][0]  # the example begins with the first that differs
        self._note(f"{path}: {kind}", path, request, theirs, ours)
        return False

    def _note(self, kind: str, path: str, request: Any, theirs: Any, ours: Any) -> None:
        parts = {path: request, "etcd": theirs, "aspenfs": ours}
        example = "".join(f"\n  {name} {_shortened(part)}" for name, part in parts.items())
        kind = self._label + kind
        self.counts[kind] += 1
        self.examples[kind] = min(self.examples.get(kind, example), example, key=len)


def _change(event: dict[str, Any]) -> tuple[str, str, str]:
    return event["kv"]["mod_revision"], event["kv"]["key"], event.get("type", "PUT")


def _shortened(value: Any) -> str:
    return re.sub(r'([^"]{30})[^"]{30,}"', r'\1..."', encode(value).decode())[:2000]


def _next(stream: HTTPResponse) -> dict[str, Any]:
    try:
        message = json.loads(stream.readline())
    except (OSError, ValueError, HTTPException) as error:
        return {"message": f"the stream broke: {type(error).__name__}"}
    return message.get("result", message)


def _until(stream: HTTPResponse, revision: int) -> dict[str, Any]:
    """The events up to a revision. How revisions are joined to messages is free, but none may be split."""
    events: list[Any] = []
    reached = 0
    while reached < revision:
        message = _next(stream)
        if "events" not in message:
            return message | {"events": events}
        if int(message["events"][0]["kv"]["mod_revision"]) <= reached:
            return {"message": "a revision is split, repeated or out of order"}
        events += message["events"]
        reached = int(events[-1]["kv"]["mod_revision"])
    return {"events": events}
