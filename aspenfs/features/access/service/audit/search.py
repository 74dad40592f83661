"""Searches the audit trails of all members, for `aspen audit search`.

    audit.search   map {query, more, target, trail, before, count, joins, only_changes}
              ->   map {records, before, has_account, begins, gaps}
    audit.search_copy   the same with `of`, a node id: it reads the replica of that member
    audit.extents       node id   ->   the `CopyExtent` of each trail in that replica, by name

Each answer has a page of records (`pages.py`), the newest first, as JSON texts. `before` is the record number
below which the search goes on, or 0 at the end. Members need no key for that; the asking node decrypts the
paths. `query`, `more` and `target` are the fields of `AuditQuery`. `begins` is the time of the trail's
oldest record, and `gaps` has the two times of each stretch whose records are gone.
"""

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.acts import recorded
from aspenfs.features.access.core.audit.details import HIDDEN, TOKEN, revealed
from aspenfs.features.access.core.audit.names import ADMIN, TRAILS
from aspenfs.features.access.core.audit.repeats import READS, JoinedReads, Record, caller_of
from aspenfs.features.access.core.audit.sentences import ID
from aspenfs.features.access.core.audit.targets import Target
from aspenfs.features.access.core.decision import Act, Subject
from aspenfs.features.access.core.identity.former_names import last_name_finder
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.labels import ANONYMOUS, bare_name, without_origin
from aspenfs.features.access.core.identity.names import ENTITY
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.service.audit.directories import directory_of
from aspenfs.features.access.service.audit.member_requests import MemberRequests
from aspenfs.features.access.service.audit.pages import PAGE_BYTES as PAGE_BYTES
from aspenfs.features.access.service.audit.pages import AuditQuery, read_page
from aspenfs.features.access.service.audit.paths import (
    GIVING_UP,
    NO_RECORD,
    RECORDS_PATH,
    RENAME,
    SearchedPath,
    find_path,
    may_see,
)
from aspenfs.features.access.service.audit.replica_choice import ReplicaChoice
from aspenfs.features.access.service.audit.replica_files import accounts_of, extents_of, replica_of
from aspenfs.features.access.service.audit.targets import target_of
from aspenfs.features.access.service.audit.trail import published_links
from aspenfs.features.access.service.holders import Resolved, names_for, resolve, unknown_name
from aspenfs.features.access.service.inquiry import Inquiry, require_auditor
from aspenfs.seams import PeerRequests

KIND: Final = "audit.search"
_IN_COPY: Final = "audit.search_copy"
_EXTENTS: Final = "audit.extents"
_ANSWER_S: Final = 30.0
_EXTENTS_S: Final = 5.0
_BARRIER_S: Final = 5.0  # to learn of new names; a search works without a quorum too
# So many fields of `AuditQuery` travel as `query`, and the others but `target` as `more`.
_QUERY_FIELDS: Final = 5
_NAME_CHARS_MAX: Final = 4096
_NEWEST: Final = 2**63 - 1
_CALLERS_MAX: Final = 10_000  # whose newest records one trail adds to a search
_GAPS_NAMED: Final = 12
_SENT_AT_ONCE: Final = 32  # records, which fit a frame even with the longest details


class _Wanted(NamedTuple):
    """The parameters of `AuditSearch.handle` beside the name."""

    since: str = ""
    until: str = "~"  # sorts after each time
    most: int = _NEWEST
    joins: bool = False
    each_caller: bool = False
    is_next_page: bool = False
    only_changes: bool = False

    @property
    def has_time_limit(self) -> bool:
        return (self.since, self.until) != ("", "~")

    @classmethod
    def of(cls, params: Mapping[str, Any]) -> _Wanted:
        count = fields.integer(params, "count", 0)
        may_join = 0 < count <= _CALLERS_MAX  # joined records stay in memory until the trail is read
        return cls(
            since=fields.text(params, "since", ""),
            until=fields.text(params, "until", "") or "~",
            most=count or _NEWEST,
            joins=may_join and fields.boolean(params, "join"),
            each_caller=fields.boolean(params, "each_caller"),
            is_next_page=fields.boolean(params, "next_page"),
            only_changes=fields.boolean(params, "only_changes"),
        )


class _Selection:
    """Chooses among the records of one trail, which arrive newest first."""

    def __init__(self, wanted: _Wanted, *, is_of_one_path: bool) -> None:
        self._wanted = wanted
        self._is_of_one_path = is_of_one_path
        self._found = JoinedReads()
        self._seen: set[Hashable] = set()  # each caller with what it has done, for `each_caller`
        self.left = wanted.most  # how many more records `count` allows

    @property
    def wants_more(self) -> bool:
        return self.left > 0 or (self._wanted.each_caller and len(self._seen) < _CALLERS_MAX)

    def add(self, record: Record) -> None:
        wanted = self._wanted
        was_on_last_page = wanted.is_next_page and record["time"] >= wanted.until
        if was_on_last_page or (wanted.joins and self._found.join(record)):
            return
        # A secret has several paths, and reading its metadata must not hide reading its value.
        deed = (
            caller_of(record),
            record["operation"],
            record["result"],
            self._is_of_one_path and record["path"],
        )
        if self.left > 0 or (wanted.each_caller and deed not in self._seen):
            self._found.append(record)
            self._seen.add(deed)
            self.left -= 1

    def take(self) -> list[Record]:
        """Returns the records that were chosen since the last call."""
        records = self._found.records
        self._found = JoinedReads()
        return records


@dataclass(slots=True)
class _Search:
    """One search, with the error of each member that has failed, and whether any member knows the name.

    `entities` has the name and the id of each caller in the records that were found, and `changed_ids` the
    entities and groups that their changes name. `begins` has the time of the oldest record of each trail, and
    `gaps` a sentence for each loss within the searched time. `replicas` has, by node id, those of each member
    that has failed or was removed.
    """

    query: AuditQuery
    place: SearchedPath | None
    missing: dict[str, str] = field(default_factory=dict)
    is_known: bool = False
    entities: set[tuple[str, str]] = field(default_factory=set)
    changed_ids: set[str] = field(default_factory=set)
    begins: set[str] = field(default_factory=set)
    gaps: set[str] = field(default_factory=set)
    replicas: dict[int, ReplicaChoice] = field(default_factory=dict)

    def note_extent(self, member: str, trail: str, page: Mapping[str, Any], wanted: _Wanted) -> None:
        member = member or "this member"
        self.begins.add(page["begins"])
        for start, end in page["gaps"]:
            if wanted.since < end and start < wanted.until:
                when = f"from {start[:19]}Z to {end[:19]}Z" if start else f"before {end[:19]}Z"
                self.gaps.add(f"{member} no longer has its {trail} records {when}")

    def gap_notes(self) -> list[str]:
        notes = sorted(self.gaps)[:_GAPS_NAMED]
        if len(self.gaps) > _GAPS_NAMED:
            notes.append(f"there are {len(self.gaps) - _GAPS_NAMED} more gaps")
        return notes


class AuditSearch:
    """Searches all members, and answers their searches. `names` includes removed members, by node id."""

    def __init__(
        self,
        core: AccessCore,
        peers: PeerRequests | None,
        names: Callable[[], Mapping[int, str]],
        mountpoint: Callable[[], str] = lambda: "",
    ) -> None:
        self._core = core
        self._names = names
        self._mountpoint = mountpoint
        self._readers = trio.CapacityLimiter(1)  # each holds a file in memory
        handlers = {KIND: self._answer, _IN_COPY: self._answer, _EXTENTS: self._answer_extents}
        self._requests = MemberRequests(core.store.node_id, peers, handlers)

    async def _answer(self, sender: Any, body: Any) -> Any:
        if body["trail"] not in TRAILS:
            raise errors.InvalidArgument(f"unknown audit trail; expected one of {', '.join(TRAILS)}")
        top = Path(self._core.audit.place)
        replica = replica_of(top, body["of"]) if "of" in body else None
        directory = directory_of(replica or top, body["trail"])

        def read() -> dict[str, Any]:
            return read_page(
                directory,
                AuditQuery(*body["query"], *body.get("more", ()))._replace(
                    target=Target(*body.get("target", ()))
                ),
                body["before"],
                body["count"],
                body.get("joins", False),
                body.get("only_changes", False),
                accounts_of(replica) if replica else None,
            )

        try:
            return await trio.to_thread.run_sync(read, limiter=self._readers)
        except OSError as error:
            raise errors.Unavailable(f"{directory} cannot be read: {error.strerror}") from None

    async def _answer_extents(self, sender: Any, body: Any) -> Any:
        replica = replica_of(Path(self._core.audit.place), body)
        try:
            extents = await trio.to_thread.run_sync(extents_of, replica)
        except OSError as error:
            raise errors.Unavailable(f"{replica} cannot be read: {error.strerror}") from None
        return {trail: [*extent] for trail, extent in extents.items()}

    async def handle(self, call: Inquiry) -> Mapping[str, Any]:
        """Sends, as lists of JSON texts, the newest `count` records of `name` in each trail of each member.

        The records of failed and former members come from replicas. Each record gets `account` and `login`,
        the present names of its uids. Raises NotFound if neither the state nor any record knows the name.

        The parameters are:

            name            somebody or a path
            as_target       adds what anybody has done to that person or group
            since, until    bound the times
            join            repeated reads are one record
            each_caller     adds the newest records of the callers beyond `count`, if a path or `since` bounds
                            that work
            next_page       leaves out the joined reads that last beyond `until`, which the page before has
                            shown
            only_changes    leaves out reads, listings and new versions of secrets

        The result has the fields of `names_for`, and:

            missing         the error of each member that has failed
            names           the present or last names of the entities and groups that were changed, by id
            removed         the names of former members
            notes, gaps     sentences on the answer, and those of them that are about lost records
            looks_back_to   `since`, or the time of the oldest record that is kept, whichever is later
        """
        wanted = _Wanted.of(call.params)
        core = self._core
        name = fields.text(call.params, "name", "")
        shown = {"name": HIDDEN}  # until that name is known: it could be a password or a token
        with recorded(call.caller, "cluster", Act(ADMIN, KIND, shown)):
            subject = await self._admit(call)
            resolved = None
            with suppress(errors.ClusterError):
                resolved = await resolve(core, name)
            bare = name if resolved else without_origin(bare_name(name[:_NAME_CHARS_MAX]))
            # A colon before the first slash marks a login, such as jwt:team/ann, and not a path.
            is_path = not resolved and "/" in bare and ":" not in bare.partition("/")[0]
            place = await find_path(core, subject, name, self._mountpoint()) if is_path else None
            if place:
                search = await self._of_place(place, subject, wanted.since)
            else:
                query = await _query(core, bare, resolved)
                if resolved and fields.boolean(call.params, "as_target"):
                    query = query._replace(target=await target_of(core, resolved.holder, subject))
                search = _Search(query, None)
            if not (place or wanted.since):
                wanted = wanted._replace(each_caller=False)
            await self._search(search, subject, wanted, call.item)
            is_known = search.is_known or _is_known_name(name, resolved)
            if not is_known and wanted.has_time_limit:
                is_known = await self._was_ever_known(search, subject)
            if is_known:
                shown["name"] = HIDDEN if is_path else name
            else:
                await self._refuse_unknown(name, search, is_path=is_path)
        notes = resolved.notes if resolved else []
        if name and subject is None and core.seal.config is not None:
            notes.append(
                "this member is sealed or has no quorum, and cannot determine the owners of logins and "
                "tokens, so records may be missing"
            )
        return await self._summary(search, subject, notes, wanted.since)

    async def _admit(self, call: Inquiry) -> Subject | None:
        """Raises unless the caller may search. Returns its rights, which decide the paths that it sees.

        An operator may also search on a member that is sealed or has no quorum. The result is None if the
        rights cannot be read for that reason.
        """
        store = self._core.store
        if not call.is_operator:
            await store.barrier()
            require_auditor(await call.rights(), RECORDS_PATH)
        with trio.move_on_after(_BARRIER_S), suppress(errors.ClusterError):
            await store.barrier()
        with suppress(errors.Sealed, errors.ClusterError):
            return await call.rights()
        return None

    async def _refuse_unknown(self, name: str, search: _Search, *, is_path: bool) -> None:
        """Raises for a token, and for any other unknown name unless a failed member may have its records."""
        if await self._is_token(name):
            raise errors.InvalidArgument(
                "cannot search by token, since records contain only its accessor: use the one that "
                "`aspen secrets write auth/token/lookup token=- --field accessor` prints, or that the "
                "record of its revocation shows"
            )
        if not search.missing:
            cause = NO_RECORD if is_path else str(unknown_name(self._core, name))
            raise errors.NotFound("; ".join([cause, *search.gap_notes()]))

    async def _summary(
        self, search: _Search, subject: Subject | None, notes: list[str], since: str
    ) -> Mapping[str, Any]:
        """Returns the result that `handle` describes."""
        names: dict[str, dict[str, str]] = {"known_as": {}, "addresses": {}}
        with suppress(errors.Sealed, errors.ClusterError):
            names = await names_for(self._core, subject, search.entities)
        name_of = last_name_finder(IdentityIndex(self._core.store))
        return {
            "missing": search.missing,
            "names": {id_: name for id_ in search.changed_ids if (name := name_of(id_))},
            "removed": sorted(set(self._removed().values())),
            "gaps": search.gap_notes(),
            "notes": notes + search.gap_notes(),
            **names,
            "looks_back_to": max(since, min(filter(None, search.begins), default="")),
        }

    async def _was_ever_known(self, search: _Search, subject: Subject | None) -> bool:
        """Whether the name exists or has a record at any time. If not, it is probably misspelt."""
        if search.place and search.place.exists:
            return True
        ever = _Search(search.query, search.place, search.missing)
        await self._search(ever, subject, _Wanted(most=1), None)
        return ever.is_known

    async def _of_place(self, place: SearchedPath, subject: Subject | None, since: str) -> _Search:
        """Returns the search for a path. In the forge, it first looks for the former paths."""
        if not place.is_in_forge:
            of_path = _Search(AuditQuery(paths=place.recorded), place._replace(above=()))
            if not await self._was_ever_known(of_path, subject):
                return of_path  # the shares of its folders must not hide that a name is misspelt
            paths = [*place.recorded, *place.above] if place.recorded else ()
            return _Search(AuditQuery(paths=paths), place)
        renames = _Search(AuditQuery(acts=GIVING_UP), None)
        records = list[Mapping[str, Any]]()

        async def keep(page: list[str]) -> None:
            records.extend(record for record in map(json.loads, page) if record.get("act") in GIVING_UP)

        await self._search(renames, subject, _Wanted(since), keep)
        place = place.with_former_paths(records)
        query = AuditQuery(paths=[*place.recorded, *(former.path for former in place.former)], acts=[RENAME])
        return _Search(query if place.recorded else AuditQuery(), place, renames.missing)

    def _members(self) -> Mapping[int, str]:
        core = self._core
        return {core.store.node_id: core.host(), **(core.members.names() if core.members else {})}

    def _removed(self) -> Mapping[int, str]:
        members = self._members()
        return {node: name for node, name in self._names().items() if node not in members}

    async def _search(
        self,
        search: _Search,
        subject: Subject | None,
        wanted: _Wanted,
        send: Callable[[list[str]], Awaitable[None]] | None,
    ) -> None:
        """Passes the wanted records to `send`, and notes in `search` what else the members' answers show.

        All members are read at the same time, each trail by trail and page by page, the newest first. This
        node decrypts the paths of a page, drops the records of other places, and lets `_Selection` choose. A
        member that fails is noted in `search.missing`, and its replicas are read instead.
        """
        query = search.query._replace(since=wanted.since, until=wanted.until)
        place = search.place
        readable = self._readable(subject)
        parameters = {
            "query": query[:_QUERY_FIELDS],
            "more": query[_QUERY_FIELDS:-1],
            "target": [*query.target],  # the query's last field, which was released under a name of its own
            "joins": wanted.joins,
            "only_changes": wanted.only_changes,
        }
        # Only this node can tell the paths of a folder, or which callers it has seen.
        takes_whole_pages = wanted.each_caller or (place and (place.is_in_forge or not place.recorded))

        async def read(node: int, member: str, trail: str) -> None:
            selection = _Selection(wanted, is_of_one_path=bool(place and place.recorded))
            body = {**parameters, "trail": trail, "count": _NEWEST if takes_whole_pages else wanted.most}
            async with aclosing(self._pages(search, node, member, body, wanted.until)) as pages:
                async for page in pages:
                    search.is_known |= bool(page.get("has_account"))
                    search.note_extent(member, trail, page, wanted)
                    for at, record in enumerate(map(readable, map(json.loads, page["records"])), 1):
                        if place is None or place.has(record):
                            selection.add(record)
                        if at % _SENT_AT_ONCE == 0:
                            await trio.lowlevel.checkpoint()
                    if not selection.wants_more:
                        break
                    if not wanted.joins:  # otherwise older pages may still add to the counts
                        await _hand_on(search, selection.take(), member, trail, send)
            await _hand_on(search, selection.take(), member, trail, send)

        async def ask(node: int, member: str) -> None:
            try:
                for trail in TRAILS:
                    await read(node, member, trail)
            except errors.AspenError as error:
                search.missing[member] = str(error) or type(error).__name__

        async with trio.open_nursery() as nursery:
            for member in self._members().items():
                nursery.start_soon(ask, *member)
            for node, name in self._removed().items():
                nursery.start_soon(ask, node, f"{name} (removed)")  # a new member may have its name

    async def _pages(
        self, search: _Search, node: int, member: str, body: Mapping[str, Any], until: str
    ) -> AsyncGenerator[Mapping[str, Any]]:
        """Yields the pages of one trail. A replica has the same numbers, so it can take over at any page."""
        before = _NEWEST
        if node in self._members() and node not in search.replicas:
            try:
                while before:
                    page = await self._requests.ask(node, KIND, {**body, "before": before}, _ANSWER_S)
                    before = page["before"]
                    yield page
                return
            except errors.AspenError as error:
                search.missing[member] = str(error) or type(error).__name__
        if node not in search.replicas:
            await self._find_replicas(search, node, member, until)
        replicas = search.replicas[node]
        while copy := replicas.copy_below(body["trail"], before):
            request = {**body, "of": node, "before": before}
            page = await self._requests.ask(copy.holder, _IN_COPY, request, _ANSWER_S)
            older = replicas.copy_below(body["trail"], copy.extent.first)
            if older and older.extent.last + 1 >= copy.extent.first:
                # Another copy has the records that this holder has trimmed. So the gap before this copy's
                # first record, which is the one without a start, is none.
                page["gaps"] = [(start, end) for start, end in page["gaps"] if start]
            before = page["before"] or copy.extent.first
            yield page

    async def _find_replicas(self, search: _Search, node: int, member: str, until: str) -> None:
        holders = (self._members().keys() & self._requests.connected()) - {node}
        replicas = ReplicaChoice(await self._requests.ask_each(holders, _EXTENTS, node, _EXTENTS_S))
        published = {trail: link.record for trail, link in published_links(self._core.store, node).items()}
        search.replicas[node] = replicas
        search.gaps.update(replicas.gaps(member, published, until))

    async def _is_token(self, name: str) -> bool:
        if TOKEN.search(name):
            return True
        with suppress(errors.Sealed, errors.ClusterError):  # its creator may have chosen its text
            return await self._core.opened().tokens.rows.find(name) is not None
        return False

    def _readable(self, subject: Subject | None) -> Callable[[dict[str, Any]], dict[str, Any]]:
        """Returns the function that puts a record's paths in clear, as far as `subject` may see them."""
        hashes = self._core.opened().path_hashes if subject and self._core.seal.is_open else None

        def reveal(concealed: str) -> str:
            hashed, _, encrypted = concealed.partition(" ")
            path = hashes.decrypt(hashed, encrypted) if hashes else ""
            return path if subject and path and may_see(subject, path) else hashed

        def readable(record: dict[str, Any]) -> dict[str, Any]:
            if encrypted := record.pop("encrypted_path"):
                record["path"] = reveal(f"{record['path']} {encrypted}")
            if "details" in record and "act" not in record:
                record["details"] = revealed(record["details"], reveal)
            return record

        return readable


async def _hand_on(
    search: _Search,
    records: list[Record],
    member: str,
    trail: str,
    send: Callable[[list[str]], Awaitable[None]] | None,
) -> None:
    """Notes in `search` whose records were found, and passes them to `send` in batches."""
    search.entities |= {(record.get("entity", ""), record.get("entity_id", "")) for record in records}
    for record in records:
        if record["operation"] not in READS:
            search.changed_ids.update(ID.findall(f"{record['path']} {record.get('details')}"))
    search.is_known |= bool(records)
    if send is None:
        return
    for at in range(0, len(records), _SENT_AT_ONCE):
        batch = records[at : at + _SENT_AT_ONCE]
        await send([json.dumps({"member": member, "trail": trail, **record}) for record in batch])


def _is_known_name(name: str, resolved: Resolved | None) -> bool:
    """Whether a name denotes somebody even if no record has it. The empty name denotes everybody."""
    return name in ("", ANONYMOUS) or bool(resolved and resolved.holder.is_known)


async def _query(core: AccessCore, name: str, resolved: Resolved | None) -> AuditQuery:
    if resolved is None:
        return AuditQuery(name, (), name)
    holder = resolved.holder
    holders = sorted({*holder.names, *map(str.lower, holder.accessors)})
    ids = holder.ids
    index = IdentityIndex(core.store)
    if holder.group:
        group = index.name_of(holder.group)
        ids = [id_ for id_ in index.below(ENTITY) if group in index.group_names(id_, ())]
    # The records of release 0.6.0 do not name a client's owner, so those are found by their tokens.
    for accessors_of in core.owned_accessors if ids else ():
        with suppress(errors.Sealed, errors.ClusterError):
            holders += map(str.lower, await accessors_of(ids))
    return AuditQuery(holder.name, ids, holder.account, holders=holders, gid=holder.gid)
