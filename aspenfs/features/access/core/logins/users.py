"""auth/unix: assigns policies to local processes by the uid and gid that the kernel reports.

    users/ann   {"uid": 1000, "policies": ["team-a"], "hosts": ["web-*"]}

If several rules match, their policies add up. Without a match, a process has only `default`. The rule `root`
exists from the start and gives uid 0 of every host all rights; it can be changed and removed. The rows:

    user/NAME   a rule
    changed     rewritten with each rule, so that its revision validates caches. It lists the latest
                changes, and a node rereads only those rules. If it is empty, a node rereads all rules.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from fnmatch import fnmatchcase
from typing import Any, Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.logins.account_names import AccountName, HostAnswer, LookUp, no_names
from aspenfs.features.access.core.policies.policy_store import first_grant
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.storage import EngineStorage, GuardedChanges

ID_MAX: Final = (1 << 32) - 2  # the last one means "nobody given" to the kernel
USERS_MAX: Final = 10_000
CHANGES_LISTED: Final = 32
ATTEMPTS: Final = 3  # to add to the list of changes, before it is emptied instead
_PAGE: Final = 500
_CHANGED: Final = "changed"


@dataclass(frozen=True, slots=True, kw_only=True)
class UnixUser:
    """A rule that gives policies to one uid or one gid.

    `hosts` are patterns of node names, which may contain '*'. With an `account`, the rule does not hold on a
    host where that number has another name.
    """

    name: str
    uid: int | None = None
    gid: int | None = None
    policies: Sequence[str] = ()
    hosts: Sequence[str] = ("*",)
    account: str = ""

    @property
    def ids(self) -> tuple[int | None, int | None]:
        return self.uid, self.gid

    @property
    def holder(self) -> str:
        """The name of its user, which further grants for other hosts share (`user_grants.py`)."""
        return first_grant(self.name)

    @property
    def account_name(self) -> AccountName | None:
        """The user or group that it is meant for: its `account`, or else the NAME of a grant."""
        kind, _, name = self.holder.partition("-")
        is_named = kind in ("user", "group") and self.name in self.policies and not name.isdecimal()
        name = self.account or (name if is_named else "")
        return AccountName(self.uid is None, name, self.uid or self.gid or 0) if name else None

    def is_for(self, host: str) -> bool:
        return any(fnmatchcase(host.lower(), pattern) for pattern in self.hosts)

    def holds(self, host: str, look_up: LookUp) -> bool:
        """Whether it is for `host`, and the host does not know its number under another account's name."""
        named = self.account_name if self.account else None
        return self.is_for(host) and not (named and named.is_foreign(look_up(*named)))

    def mismatch(self, host: str, found: HostAnswer) -> str:
        """Returns a warning if a host, which has answered `found`, numbers the rule's account otherwise."""
        name = self.account_name
        if not name or not (words := name.mismatch(found)):
            return ""
        effect = f"{name.name} lacks the grant {self.name}"
        if name.is_foreign(found):
            effect = f"the grant {self.name} " + ("does not hold" if self.account else f"serves {found[0]}")
        return f"on {host}, {words}, so {effect} there"

    def stored(self) -> dict[str, Any]:
        """Returns its fields. Releases up to 0.4.0 cannot read `account`."""
        return {name: value for name, value in asdict(self).items() if value or name != "account"}


ROOT_USER: Final = UnixUser(name="root", uid=0, policies=("root",))


def identity_by_rules(
    users: Iterable[UnixUser],
    uid: int,
    gid: int | None,
    pid: int | None,
    host: str,
    look_up: LookUp = no_names,
) -> CallerIdentity:
    """Returns the identity of a process on the node `host`. `users` are the rules for its uid and its gid."""
    fitting = [user for user in users if user.holds(host, look_up)]
    policies = names.policies((policy for user in fitting for policy in user.policies), default=True)
    entity = min((user.holder for user in fitting if user.uid is not None), default="")
    return CallerIdentity(
        name=f"uid {uid}", policies=tuple(policies), entity=entity, uid=uid, gid=gid, pid=pid
    )


class UnixUsers:
    """The engine of auth/unix. It caches all rules, because `identify` runs for each open(2)."""

    def __init__(self, storage: EngineStorage, look_up: LookUp = no_names) -> None:
        self._storage = storage
        self._look_up = look_up
        self._revision = -1
        self._users: dict[str, UnixUser] = {}
        self._by_ids: dict[tuple[int | None, int | None], dict[str, UnixUser]] = {}

    async def identify(self, uid: int, gid: int, pid: int | None, host: str) -> CallerIdentity:
        """Returns the identity of a process on the node `host`. Without a matching rule it has only the
        policy `default`.
        """
        await self._refresh()
        users = (user for ids in ((uid, None), (None, gid)) for user in self._by_ids.get(ids, {}).values())
        return identity_by_rules(users, uid, gid, pid, host, self._look_up)

    async def all(self) -> list[UnixUser]:
        await self._refresh()
        return list(self._users.values())

    async def named(self, name: str) -> UnixUser | None:
        """Returns the uid rule with this name, ignoring case but preferring an exact match; None if there is
        none.
        """
        await self._refresh()
        wanted = name.lower()
        namesakes = [
            user for user in self._users.values() if user.uid is not None and user.holder.lower() == wanted
        ]
        return min(namesakes, key=lambda user: (user.name != name, user.name), default=None)

    async def _refresh(self) -> None:
        """Updates the cache from the stored rules. A rule that changes meanwhile is reread by the
        next call.
        """
        changed = self._storage.stat(_CHANGED)
        while self._revision < (changed.revision if changed is not None else 0):
            former = self._revision
            revision, changes = await self._changes()
            lists_all_since = any(before == former for before, _ in changes)
            if lists_all_since:
                stale = {name for before, name in changes if before >= former}
            else:
                stale = {ROOT_USER.name, *self._users, *self._storage.names("user/")}
            fresh_rules = await self._read_rules(sorted(stale))
            if self._revision == former:  # else another call was faster, and may have read newer rules
                for name, user in fresh_rules.items():
                    self._set(name, user)
                self._revision = revision

    async def _changes(self) -> tuple[int, list[tuple[int, str]]]:
        """Returns the revision of the row `changed`, and its list.

        Each entry has the revision before a change, and the name of the changed rule.
        """
        entry = await self._storage.get(_CHANGED)
        return (entry.revision, json.loads(entry.value or b"[]")) if entry is not None else (0, [])

    async def _read_rules(self, wanted: Sequence[str]) -> dict[str, UnixUser | None]:
        by_name: dict[str, UnixUser | None] = {}
        for at in range(0, len(wanted), _PAGE):
            page = wanted[at : at + _PAGE]
            entries = await self._storage.get_many([f"user/{name}" for name in page])
            for name, entry in zip(page, entries, strict=True):
                absent = ROOT_USER if name == ROOT_USER.name else None
                by_name[name] = _read(entry.value) if entry is not None else absent
        return by_name

    def _set(self, name: str, user: UnixUser | None) -> None:
        if (former := self._users.pop(name, None)) is not None:
            del self._by_ids[former.ids][name]
            if not self._by_ids[former.ids]:
                del self._by_ids[former.ids]
        if user is not None:
            self._users[name] = self._by_ids.setdefault(user.ids, {})[name] = user

    # --- Engine ---

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        kind, _, name = request.path.rstrip("/").partition("/")
        if kind != "users":
            raise errors.NotFound(f"no handler for this path: auth/unix has users/, not {request.path}")
        await self._refresh()
        known = self._users.get(name)
        match request.operation:
            case SecretsOperation.LIST:
                return names.listed(sorted(self._users))
            case SecretsOperation.READ:
                if known is None:
                    raise errors.NotFound
                return SecretsResponse(data=known.stored())
            case SecretsOperation.DELETE:
                if gone := [rule.name for rule in self._users.values() if name in (rule.name, rule.holder)]:
                    await self._write(dict.fromkeys(gone))
                return DONE
        user = changed_rule(known or UnixUser(name=names.checked(name, "user name")), request.data)
        if "root" in user.policies and "root" not in request.caller.policies:
            raise errors.InvalidArgument("policies: only a caller with the root policy can assign it")
        if known is None and len(self._users) >= USERS_MAX:
            raise errors.InvalidArgument(f"cannot add another user: the limit is {USERS_MAX}")
        await self._write({name: user})
        return DONE

    async def exists(self, path: str) -> bool:
        name = path.partition("/")[2]
        return name == "root" or self._storage.stat(f"user/{name}") is not None

    async def tidy(self, now_ns: int) -> None:
        pass

    async def _write(self, rules: Mapping[str, UnixUser | None]) -> None:
        for _ in range(ATTEMPTS):
            rows, expected = await self.rows(rules)
            with suppress(errors.Conflict):
                await self._storage.commit(rows, expected)
                return
        # Others keep winning. An empty list needs no condition, and makes all nodes reread all rules.
        await self._storage.commit({**rows, _CHANGED: b""})

    @property
    def revision(self) -> int:
        """The revision of the last change of any rule."""
        return changed.revision if (changed := self._storage.stat(_CHANGED)) else 0

    async def rows(self, rules: Mapping[str, UnixUser | None], since: int | None = None) -> GuardedChanges:
        """Returns the commit that stores rules, and deletes those that are None.

        It fails if any rule has changed after the revision `since`. A deleted `root` leaves a tombstone, or
        the built-in rule would return.
        """
        revision, changes = await self._changes()
        listed = [*changes, *((revision, name) for name in rules)][-CHANGES_LISTED:]
        # Several rules at once empty the list, since trimming it later could drop only some of them.
        rows: dict[str, bytes | None] = {_CHANGED: json.dumps(listed).encode() if len(rules) == 1 else b""}
        for name, user in rules.items():
            is_gone = user is None and name != ROOT_USER.name
            rows[f"user/{name}"] = None if is_gone else json.dumps(user and user.stored()).encode()
        return rows, {_CHANGED: revision if since is None else since}


def _read(row: bytes) -> UnixUser | None:
    value: dict[str, Any] | None = json.loads(row)
    return UnixUser(**value) if value is not None else None


def changed_rule(user: UnixUser, data: JSON) -> UnixUser:
    unknown = data.keys() - {*UnixUser.__slots__}
    if unknown:
        raise errors.InvalidArgument(
            f"{min(unknown)} is unknown; a user has uid or gid, policies, hosts, account"
        ).because(Reason.UNKNOWN_FIELD)
    changes: dict[str, Any] = {}
    ids = {name: _id(data, name) for name in ("uid", "gid") if data.get(name) not in (None, "")}
    if len(ids) == 2:
        raise errors.InvalidArgument("uid and gid: a rule cannot have both; write two rules")
    if ids:
        changes |= {"uid": None, "gid": None, **ids}
    if "policies" in data:
        changes["policies"] = names.policies(fields.texts(data, "policies"), default=False)
    if "hosts" in data:
        changes["hosts"] = [host.lower() for host in fields.texts(data, "hosts")]
    changes_number = (changes.get("uid", user.uid), changes.get("gid", user.gid)) != user.ids
    if "account" in data or changes_number:  # another number does not keep the former one's account
        account = fields.text(data, "account", "")
        changes["account"] = names.checked(account, "account") if account else ""
    user = replace(user, **changes)
    if user.uid is None and user.gid is None:
        raise errors.InvalidArgument("missing uid or gid")
    return user


def _id(data: Mapping[str, Any], name: str) -> int:
    number = fields.integer(data, name, -1)
    if not 0 <= number <= ID_MAX:
        raise errors.InvalidArgument(f"{name}: must be between 0 and {ID_MAX}, not {number}")
    return number
