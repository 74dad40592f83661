"""auth/unix: what processes of each host may do, by the uid and gid that the kernel reports.

    users/ann   {"uid": 1000, "policies": ["team-a"], "hosts": ["web-*"]}

Several rules may fit: their policies add up. Without one there is only `default`. The rule `root` exists from
the start: uid 0 of every host may do everything; it can be changed and removed.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from fnmatch import fnmatchcase
from typing import Any, Final

from aspenfs import errors
from aspenfs.secrets import fields
from aspenfs.secrets.auth import names
from aspenfs.secrets.request import DONE, JSON, Identity, Operation, Request, Response
from aspenfs.secrets.storage import Storage

ID_MAX: Final = (1 << 32) - 2  # the last one means "nobody given" to the kernel
USERS_MAX: Final = 10_000
KNOWN_MAX: Final = 10_000  # pairs of uid and gid whose answer is kept
_PAGE: Final = 500
_CHANGED: Final = "changed"  # a row that is written with each rule: its revision is that of all


@dataclass(frozen=True, slots=True, kw_only=True)
class User:
    """A rule: it has either a uid or a gid. `hosts`: names of nodes, with '*'."""

    name: str
    uid: int | None = None
    gid: int | None = None
    policies: Sequence[str] = ()
    hosts: Sequence[str] = ("*",)


ROOT_USER: Final = User(name="root", uid=0, policies=("root",))


class Users:
    """The engine, and `identify`, which is asked for each open(2)."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._revision = -1
        self._users: Sequence[User] = ()
        self._known: dict[tuple[int, int, str], tuple[tuple[str, ...], str]] = {}  # (policies, entity)

    async def identify(self, uid: int, gid: int, pid: int | None, host: str) -> Identity:
        """Who a process is on the node `host`. A process without a rule has `default` alone."""
        await self._refresh()
        known = self._known.get((uid, gid, host))
        if known is None:
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            known = self._known[uid, gid, host] = self._judge(uid, gid, host)
        policies, entity = known
        return Identity(name=f"uid {uid}", policies=policies, entity=entity, uid=uid, gid=gid, pid=pid)

    async def named(self, name: str) -> User | None:
        """The rule for a uid that has this name, in any case of letters."""
        await self._refresh()
        found = [user for user in self._users if user.uid is not None and user.name.lower() == name.lower()]
        return min(found, key=lambda user: user.name != name, default=None)

    async def _refresh(self) -> None:
        changed = self._storage.stat(_CHANGED)
        if (changed.revision if changed is not None else 0) != self._revision:
            await self._load()

    def _judge(self, uid: int, gid: int, host: str) -> tuple[tuple[str, ...], str]:
        fitting = [
            user
            for user in self._users
            if (user.uid == uid if user.uid is not None else user.gid == gid)
            and any(fnmatchcase(host.lower(), pattern) for pattern in user.hosts)
        ]
        policies = names.policies((policy for user in fitting for policy in user.policies), default=True)
        entity = next((user.name for user in fitting if user.uid is not None), "")
        return tuple(policies), entity

    async def _load(self) -> None:
        """Between the revision and the rules others may write: then the next call loads again."""
        changed = self._storage.stat(_CHANGED)
        users = {"root": ROOT_USER}
        found = self._storage.names("user/")
        for at in range(0, len(found), _PAGE):
            page = found[at : at + _PAGE]
            entries = await self._storage.get_many([f"user/{name}" for name in page])
            for name, entry in zip(page, entries, strict=True):
                user = _read(entry.value) if entry is not None else None
                users.pop(name, None)
                if user is not None:
                    users[name] = user
        self._users = [users[name] for name in sorted(users)]
        self._known = {}
        self._revision = changed.revision if changed is not None else 0

    # --- Engine ---

    async def handle(self, request: Request) -> Response:
        kind, _, name = request.path.rstrip("/").partition("/")
        if kind != "users":
            raise errors.NotFound(f"no handler for this path: auth/unix has users/, not {request.path}")
        await self._load()
        known = next((user for user in self._users if user.name == name), None)
        match request.operation:
            case Operation.LIST:
                return names.listed([user.name for user in self._users])
            case Operation.READ:
                if known is None:
                    raise errors.NotFound
                return Response(data=asdict(known))
            case Operation.DELETE:
                if known is not None:
                    await self._write(name, None)
                return DONE
        user = _changed(known or User(name=names.checked(name, "user name")), request.data)
        if "root" in user.policies and "root" not in request.caller.policies:
            raise errors.InvalidArgument("policies: only who has root can give it")
        if known is None and len(self._users) >= USERS_MAX:
            raise errors.InvalidArgument(f"there are {USERS_MAX} users, more may not be")
        await self._write(name, user)
        return DONE

    async def exists(self, path: str) -> bool:
        name = path.partition("/")[2]
        return name == "root" or self._storage.stat(f"user/{name}") is not None

    def is_open(self, path: str, operation: Operation) -> bool:
        return False

    def needs_sudo(self, path: str) -> bool:
        return False

    async def tidy(self, now_ns: int) -> None:
        pass

    async def _write(self, name: str, user: User | None) -> None:
        """The first rule can not simply go: it would be there again."""
        row = json.dumps(asdict(user) if user is not None else None).encode()
        is_gone = user is None and name != ROOT_USER.name
        await self._storage.commit({f"user/{name}": None if is_gone else row, _CHANGED: b""})


def _read(row: bytes) -> User | None:
    value: dict[str, Any] | None = json.loads(row)
    return User(**value) if value is not None else None


def _changed(user: User, data: JSON) -> User:
    unknown = data.keys() - {*User.__slots__}
    if unknown:
        raise errors.InvalidArgument(f"{min(unknown)} is unknown; a user has uid or gid, policies and hosts")
    changes: dict[str, Any] = {}
    ids = {name: _id(data, name) for name in ("uid", "gid") if data.get(name) not in (None, "")}
    if len(ids) == 2:
        raise errors.InvalidArgument("uid and gid: a rule has one of them; write two rules")
    if ids:
        changes |= {"uid": None, "gid": None, **ids}
    if "policies" in data:
        changes["policies"] = names.policies(fields.texts(data, "policies"), default=False)
    if "hosts" in data:
        changes["hosts"] = [host.lower() for host in fields.texts(data, "hosts")]
    user = replace(user, **changes)
    if user.uid is None and user.gid is None:
        raise errors.InvalidArgument("missing uid or gid")
    return user


def _id(data: Mapping[str, Any], name: str) -> int:
    number = fields.integer(data, name, -1)
    if not 0 <= number <= ID_MAX:
        raise errors.InvalidArgument(f"{name}: {number} is not from 0 to {ID_MAX}")
    return number
