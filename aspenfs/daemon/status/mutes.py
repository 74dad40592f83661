"""The warnings that operators have muted: their rows, their control methods and their metric.

A muted warning stays in the list of conditions, marked, and causes no event and no shipped alert. A mute ends
only with its time, its member or a command, so it also covers a warning that comes and goes.

    c/mute/ node(8) NAME    {until_ns: wall clock, or nil for good; reason}; the node 0 stands for all

    mute.set      name, member: nil = all, for_ms: nil = for good, reason   ->   {name, member, until, reason}
    mute.remove   name, member: nil = every mute of that name               ->   the mutes that it has ended
    mute.list                                                               ->   the mutes in force
"""

import difflib
import json
import shlex
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.control.command import Call, Command
from aspenfs.formats.display import utc
from aspenfs.monitoring import conditions
from aspenfs.monitoring.conditions import Condition
from aspenfs.monitoring.setting import CLUSTER, Setting
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Operation, delete, prefix_end, put

_ROWS: Final = b"c/mute/"
_ALL: Final = 0  # in place of a node id
_REASON_CHARS_MAX: Final = 200  # it is a cell of a table
_FOR_MS_MAX: Final = 3650 * 86_400_000  # a longer mute can as well be for good
# The shared warnings that name the members which they concern. The others are about the whole cluster.
_SHARED_ABOUT_MEMBERS: Final = (
    conditions.LEARNER_UNREACHABLE,
    conditions.LEARNER_NOT_PROMOTED,
    conditions.MEMBERS_RELAYED,
    conditions.MIRROR_FAILING,
)


class Mute(NamedTuple):
    name: str  # of the warning
    node: int
    member: str | None  # the name of `node`; None for all
    until_ns: int | None
    reason: str

    @property
    def key(self) -> bytes:
        return _ROWS + self.node.to_bytes(8) + self.name.encode()

    def covers(self, one: Condition) -> bool:
        """Whether this mute applies to the condition `one`."""
        # A member of another release may report the same name as a problem.
        if one.name != self.name or one.severity != conditions.WARNING:
            return False
        if self.node == _ALL:
            return True
        if one.node:  # a member reports it about itself
            return one.node == self.node
        # A shared condition names its member, or gives the id if two members have that name.
        return one.member in (self.member, str(self.node))

    def fields(self) -> dict[str, Any]:
        until = None if self.until_ns is None else f"{utc(self.until_ns)[:19]}Z"
        return {"name": self.name, "member": self.member, "until": until, "reason": self.reason}


class Mutes:
    """The cluster's mutes. `members` returns the names of the present members, by node id."""

    def __init__(
        self, store: Store, members: Callable[[], Mapping[int, str]], time_ns: Callable[[], int]
    ) -> None:
        self._store = store
        self._members = members
        self._time_ns = time_ns

    def in_force(self) -> list[Mute]:
        """Returns the mutes from this node's copy of the state, so it needs no quorum."""
        try:
            rows = self._store.range(_ROWS, prefix_end(_ROWS))
        except errors.Corrupt, errors.Diverged:  # the status must go on working, to report that damage
            return []
        members = self._members() if rows else {}
        mutes = []
        for key, row in rows:
            node_and_name = key.removeprefix(_ROWS)
            node = int.from_bytes(node_and_name[:8])
            value = msgpack.unpackb(row.value)
            name = node_and_name[8:].decode()
            mute = Mute(name, node, members.get(node), value["until_ns"], value["reason"])
            has_expired = mute.until_ns is not None and mute.until_ns <= self._time_ns()
            member_has_left = node != _ALL and node not in members
            if not has_expired and not member_has_left:
                mutes.append(mute)
        return mutes

    def mark(self, found: Iterable[Condition]) -> list[Condition]:
        """Returns the conditions, with `is_muted` set in those that a mute covers."""
        mutes = self.in_force()
        return [
            condition._replace(is_muted=any(mute.covers(condition) for mute in mutes)) for condition in found
        ]

    def series(self) -> dict[str, int]:
        """Returns the metrics by which the alert rules apply mutes to this node's other gauges."""
        own_node = self._store.node_id
        own_name = json.dumps(self._members().get(own_node, ""), ensure_ascii=False)
        gauges = {f"member_info{{member={own_name}}}": 1}
        for mute in self.in_force():
            if mute.node in (_ALL, own_node):
                gauges[f'warning_muted{{name="{mute.name}"}}'] = 1
        return gauges

    async def settings(self) -> list[Setting]:
        """Returns the mutes for `aspen config`."""
        settings = []
        for mute in self.in_force():
            name = f"mute.{mute.name}"
            command = f"aspen unmute {mute.name}"
            if mute.member is not None:
                name = f"member.{mute.member}.{name}"
                command += f" --member {shlex.quote(mute.member)}"
            settings.append(Setting(name, mute.fields()["until"] or "for good", CLUSTER, command))
        return settings

    # --- control methods ---

    def commands(self) -> Mapping[str, Command]:
        return {
            "mute.set": Command(self._set, audited=True),
            "mute.remove": Command(self._remove, audited=True),
            "mute.list": Command(self._list),
        }

    async def _set(self, call: Call) -> dict[str, Any]:
        kind = _warning_named(call.params.get("name"))
        member = call.params.get("member")
        if member is not None and kind.is_shared and kind not in _SHARED_ABOUT_MEMBERS:
            raise errors.InvalidArgument(f"{kind.name} applies to the whole cluster: leave out --member")
        reason = _checked_reason(call.params.get("reason", ""))
        until_ns = self._until_ns(call.params.get("for_ms"))
        await self._store.barrier()
        node = self._node_of(member)
        mute = Mute(kind.name, node, self._members().get(node), until_ns, reason)
        await self._commit([put(mute.key, msgpack.packb({"until_ns": until_ns, "reason": reason}))])
        return mute.fields()

    async def _remove(self, call: Call) -> list[dict[str, Any]]:
        kind = _warning_named(call.params.get("name"))
        await self._store.barrier()
        node = self._node_of(call.params.get("member"))
        of_kind = [mute for mute in self.in_force() if mute.name == kind.name]
        if node != _ALL and any(mute.node == _ALL for mute in of_kind):
            raise errors.InvalidArgument(f"{kind.name} is muted on all members: leave out --member")
        ended = [mute for mute in of_kind if node in (_ALL, mute.node)]
        if ended:
            await self._commit([delete(mute.key) for mute in ended])
        return [mute.fields() for mute in ended]

    async def _list(self, call: Call) -> list[dict[str, Any]]:
        await self._store.barrier()
        return [mute.fields() for mute in self.in_force()]

    async def _commit(self, operations: list[Operation]) -> None:
        result = await self._store.txn([], operations)
        await self._store.committed(result.revision)

    def _until_ns(self, for_ms: object) -> int | None:
        if for_ms is None:
            return None
        if type(for_ms) is not int or not 0 < for_ms <= _FOR_MS_MAX:
            raise errors.InvalidArgument("--for must be between 1ms and 3650d; omit it to mute indefinitely")
        return self._time_ns() + for_ms * 1_000_000

    def _node_of(self, member: object) -> int:
        """Returns the id of the member with this name or id, or _ALL for None."""
        if member is None:
            return _ALL
        nodes = [node for node, name in self._members().items() if member in (name, str(node))]
        if not nodes:
            raise errors.NotFound(f"there is no member {member!r}: `aspen member list` shows the members")
        if len(nodes) > 1:
            raise errors.InvalidArgument(f"{len(nodes)} members are called {member!r}: specify one by its id")
        return nodes[0]


def _warning_named(name: object) -> conditions.ConditionKind:
    """Returns the kind of a warning that can be muted. Raises NotFound or InvalidArgument."""
    kind = conditions.KINDS.get(str(name))
    if kind is None:
        near = difflib.get_close_matches(str(name), conditions.KINDS, n=1)
        hint = f"did you mean {near[0]}?" if near else "`aspen status` shows the name below each one"
        raise errors.NotFound(f"unknown warning {name!r}: {hint}")
    if kind.severity != conditions.WARNING:
        raise errors.InvalidArgument(
            f"cannot mute {name}: it is a problem, and only warnings can be muted; "
            "`aspen status` shows how to fix it"
        )
    if kind.name.startswith("client_"):
        raise errors.InvalidArgument(f"cannot mute {name}: it is a client warning")
    return kind


def _checked_reason(reason: object) -> str:
    if not isinstance(reason, str) or not reason.isprintable() or len(reason) > _REASON_CHARS_MAX:
        raise errors.InvalidArgument(
            f"the reason must be one line of at most {_REASON_CHARS_MAX} printable characters"
        )
    return reason
