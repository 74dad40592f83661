"""Searches the audit trails of all members, for `aspen audit search`.

    audit.search   map {query, trail, before, count}   ->   map {records, before}

Each answer has records of one file, the newest first, as JSON texts. `before` is the record number below
which the search goes on, or 0 at the end. Members need no key for that; the asking node decrypts the paths.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.access.core import fields
from aspenfs.access.core.audit.acts import ADMIN, TRAILS, by_process, recorded
from aspenfs.access.core.audit.details import HIDDEN, TOKEN, revealed
from aspenfs.access.core.decision import Act, Subject, decide
from aspenfs.access.core.identity.index import IdentityIndex
from aspenfs.access.core.identity.rows import ENTITY
from aspenfs.access.core.request import SecretsOperation
from aspenfs.access.core.router import AccessCore
from aspenfs.access.service.audit.trail import directory_of, files
from aspenfs.control.command import Call
from aspenfs.host.accounts import find_account
from aspenfs.limits import MIB
from aspenfs.seams import PeerRequests

KIND: Final = "audit.search"
RECORDS_PATH: Final = "sys/audit-records"  # in policies
PAGE_BYTES: Final = 1 * MIB
_ANSWER_S: Final = 30.0
_BARRIER_S: Final = 5.0  # to learn of new names; a search works without a quorum too
_NEWEST: Final = 2**63 - 1
_ENCRYPTED: Final = re.compile(rb'"path":"(hmac-sha256:\w+)","encrypted_path":"([^"]+)"')


class AuditQuery(NamedTuple):
    """Selects records. Without a `name` it selects everybody's.

    `ids` are those of the entity that has the name now, and `account` is its local user. The times are
    written as in records.
    """

    name: str = ""
    ids: Sequence[str] = ()
    account: str = ""
    since: str = ""
    until: str = "~"

    def selects(self, record: Mapping[str, Any], uid: int | None) -> bool:
        """Whether a record is wanted. `uid` is that of `account` on the host that wrote it."""
        if "path" not in record or not self.since <= record["time"] < self.until:
            return False
        if not self.name or self.name in (record["token"], record.get("client"), record.get("entity_id")):
            return True
        if self.name == record.get("details", {}).get("accessor"):
            return True
        if self.ids and "entity_id" in record:  # a former holder of the name is somebody else
            return record["entity_id"] in self.ids
        if uid is not None and uid in (record["uid"], record.get("login_uid")):
            return True
        return self.name.lower() in (record.get("entity", "").lower(), record.get("holder", "").lower())


def read_page(directory: Path, query: AuditQuery, before: int, count: int) -> dict[str, Any]:
    """Returns the answer to one request. It blocks, and raises OSError."""
    older = [file for file in files(directory) if file.stem.isdecimal() and int(file.stem) < before]
    if not older:
        return {"records": [], "before": 0}
    account = find_account(query.account)
    uid = account.uid if account else int(query.account) if query.account.isdecimal() else None
    words = [json.dumps(word)[1:-1].lower().encode() for word in (query.name, *query.ids)]
    words.append(f'uid":{uid}'.encode())
    with older[-1].open("rb") as opened:
        lines = list(opened)
    encrypted = {found[1].decode(): found[2].decode() for line in lines if (found := _ENCRYPTED.search(line))}
    records, size = list[str](), 0
    for line in reversed(lines):
        if not any(map(line.lower().__contains__, words)):  # far quicker than parsing
            continue
        with suppress(ValueError, KeyError, TypeError, AttributeError):  # `aspen audit verify` reports it
            record = json.loads(line)
            if record["record"] < before and query.selects(record, uid):
                records.append(json.dumps(record | {"encrypted_path": encrypted.get(record["path"], "")}))
                size += len(records[-1])
                if len(records) == count or size > PAGE_BYTES:
                    return {"records": records, "before": record["record"]}
    return {"records": records, "before": int(older[-1].stem)}


class AuditSearch:
    """Searches all members, and answers their searches. `names` includes removed members, by node id."""

    def __init__(
        self, core: AccessCore, peers: PeerRequests | None, names: Callable[[], Mapping[int, str]]
    ) -> None:
        self._core, self._peers, self._names = core, peers, names
        self._readers = trio.CapacityLimiter(1)  # each holds a file in memory
        if peers is not None:
            peers.handle(KIND, self._answer)

    async def _answer(self, sender: Any, body: Any) -> Any:
        if body["trail"] not in TRAILS:
            raise errors.InvalidArgument(f"the trails are {', '.join(TRAILS)}")
        directory, query = (
            directory_of(Path(self._core.audit.place), body["trail"]),
            AuditQuery(*body["query"]),
        )
        try:
            return await trio.to_thread.run_sync(
                read_page, directory, query, body["before"], body["count"], limiter=self._readers
            )
        except OSError as error:
            raise errors.Unavailable(f"{directory} cannot be read: {error.strerror}") from None

    async def handle(self, call: Call) -> Mapping[str, Any]:
        """Sends, as lists of JSON texts, the newest `count` records of `name` in each trail of each member.

        `since` and `until` bound their times. Returns `missing`: the error of each member that has failed,
        and `removed`: the names of former members, which are not asked.
        """
        core = self._core
        subject = by_process(core.local.subject(call.uid, call.gid), call.pid)
        shown = {"name": HIDDEN}  # until a record has that name: it could be a password or a token
        with recorded(subject, "cluster", Act(ADMIN, KIND, shown)):
            if call.uid not in (0, core.owner):
                await require_auditor(core, call, RECORDS_PATH)
            with trio.move_on_after(_BARRIER_S), suppress(errors.ClusterError):
                await core.store.barrier()
            query, count = self._query(call.params), fields.integer(call.params, "count", 0) or _NEWEST
            readable, missing = await self._readable(call), dict[str, str]()

            async def search(node: int, member: str) -> None:
                try:
                    for trail in TRAILS:
                        body: dict[str, Any] = {
                            "query": [*query],
                            "trail": trail,
                            "before": _NEWEST,
                            "count": count,
                        }
                        while body["before"] and body["count"]:
                            page = await self._ask(node, body)
                            body |= {"before": page["before"], "count": body["count"] - len(page["records"])}
                            if page["records"]:
                                shown["name"] = query.name
                            found = (readable(json.loads(text)) for text in page["records"])
                            await call.item(
                                [json.dumps({"member": member, "trail": trail, **one}) for one in found]
                            )
                except errors.AspenError as error:
                    missing[member] = str(error) or type(error).__name__

            members = {core.store.node_id: core.host(), **(core.members.names() if core.members else {})}
            async with trio.open_nursery() as nursery:
                for node, member in members.items():
                    nursery.start_soon(search, node, member)
            if shown["name"] == HIDDEN and await self._is_token(query.name):
                raise errors.InvalidArgument(
                    "records have a token's accessor, not the token: search for the accessor that "
                    "`aspen secrets write auth/token/lookup token=- --field accessor` prints, or that the "
                    "record of its revocation has"
                )
        removed = {name for node, name in self._names().items() if node not in members}
        return {"missing": missing, "removed": sorted(removed)}

    async def _is_token(self, name: str) -> bool:
        if TOKEN.search(name):
            return True
        with suppress(errors.Sealed, errors.ClusterError):  # its creator may have chosen its text
            return await self._core.opened().tokens.rows.find(name) is not None
        return False

    async def _ask(self, node: int, body: Mapping[str, Any]) -> Any:
        if node == self._core.store.node_id:
            return await self._answer(node, body)
        if self._peers is None:
            raise errors.Unavailable("this node has no network")
        return await self._peers.request(node, KIND, body, timeout_s=_ANSWER_S)

    def _query(self, params: Mapping[str, Any]) -> AuditQuery:
        name, index = fields.text(params, "name", ""), IdentityIndex(self._core.store)
        times = fields.text(params, "since", ""), fields.text(params, "until", "") or "~"
        if not name or not (entity := index.named(ENTITY, name)):
            return AuditQuery(name, (), name, *times)
        merged = [former for former in index.below("merged") if index.one("merged", former) == entity]
        return AuditQuery(name, [entity, *merged], index.account_of(entity) or name, *times)

    async def _readable(self, call: Call) -> Callable[[dict[str, Any]], dict[str, Any]]:
        """Returns the function that puts a record's path in clear, if the caller may see that path."""
        subject = hashes = None
        with suppress(errors.Sealed, errors.ClusterError):
            subject = await self._core.user_subject(call.uid, call.gid)
            hashes = self._core.opened().path_hashes

        def reveal(concealed: str) -> str:
            hashed, _, encrypted = concealed.partition(" ")
            path = hashes.decrypt(hashed, encrypted) if hashes else ""
            return path if subject and path and _may_see(subject, path) else hashed

        def readable(record: dict[str, Any]) -> dict[str, Any]:
            if encrypted := record.pop("encrypted_path"):
                record["path"] = reveal(f"{record['path']} {encrypted}")
            if "details" in record and "act" not in record:
                record["details"] = revealed(record["details"], reveal)
            return record

        return readable


def _may_see(subject: Subject, path: str) -> bool:
    asked = [(SecretsOperation.LIST, RECORDS_PATH), *((one, path) for one in SecretsOperation)]
    return any(decide(subject, *one, data=None).is_allowed for one in asked)


async def require_auditor(core: AccessCore, call: Call, path: str) -> None:
    """Raises AccessDenied unless the caller's policies allow `read` and `sudo` on `path`. Raises Sealed."""
    await core.store.barrier()
    subject = await core.user_subject(call.uid, call.gid)
    if not decide(subject, SecretsOperation.READ, path, sudo=True).is_allowed:
        raise errors.AccessDenied(f"permission denied: no policy allows read and sudo on {path}")
