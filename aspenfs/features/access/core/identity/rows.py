"""Stores entities and groups. Each is one row, with its aliases and the ids of the groups that contain it.

The same commit writes its *index rows*. Those have no value: all that they say is in their names. In the list
below, they begin at `name/ID/NAME`.

All are sealed rows with the storage id 6. Parts of names are percent-encoded. `KIND` is `entity` or `group`.

- `KIND/ID`: JSON of `IdentitySubject`: name, policies, metadata, aliases, and the groups that contain it.
- `ssh-key-maker/FINGERPRINT`: the `CallerIdentity.makers`, one a line, of the caller who has added the key.
- `last-sign-in/ID`, `login-device/ACCESSOR`: see `logins/sign_ins.py`.
- `provider-email/ACCESSOR/KEY`: see `provider_emails.py`.
- `name/ID/NAME`, `KIND-name/LOWER-CASE-NAME/ID`: empty, like all that follow.
- `KIND-alias/ACCESSOR/KEY/ID`, `KIND-alias-id/ALIAS-ID/ID`: `KEY` is the alias in `unix` and `token`, else
  its HMAC.
- `KIND-alias-taken/ACCESSOR/KEY`: must be absent for a new alias, so two first logins make one entity.
- `in/ID/GROUP`, `KIND-members/GROUP/ID`: a direct membership.
- `account/ID/USER`, `disabled/ID`, `merged/FORMER-ID/ID`: the alias in `unix`; the state; where a merged
  entity went.
- `unix-uid/ALIAS/USER:UID`, `unix-gid/GROUP/GID`: the records of `unix_ids.py`, which belong to no entity.
- `ssh-key/FINGERPRINT/ID`, `signature/ID/NAME<ADDRESS`: an SSH key of the entity; its name and address for
  commits.
- `ends/ID/SECONDS`: the end date of an entity that is still enabled.
- `invited/ID`: the entity has an invitation, which may be used or expired.
- `former/NAME/TIME/ID`, `former-latest/TIME`: a former name of `ID`; the latest such time, in nanoseconds.
- `changed`: rewritten by every change; its revision validates the caches.
- `edited`: rewritten by every change but a login's, and compared by all.

The index is in the names of rows, which are in clear. The forge works on a sealed node and resolves users
without waiting, so it reads only these names. The price is that the disks show the names of entities and
groups, and their members. The secrets engine grants policies only by the content of sealed rows.

A change is one commit unless it has more than 120 rows, as for a group with many new members. Each commit
leaves every entity consistent with its index, and repeating an interrupted change of members completes it.
"""

import json
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from aspenfs import errors, limits
from aspenfs.features.access.core.identity.former_names import ALIAS, HOST, USED, FormerNames, rows_giving_up
from aspenfs.features.access.core.identity.index import CHANGED, TOKEN, IdentityIndex, generated_name, segment
from aspenfs.features.access.core.identity.names import ENTITY, GROUP, UNIX
from aspenfs.features.access.core.identity.ssh_keys import PersonalKey
from aspenfs.features.access.core.identity.unix.unix_ids import UnixIds, group_row, user_row
from aspenfs.features.access.core.logins.account_names import AccountName
from aspenfs.features.access.core.storage import GuardedChanges, SealedStorage
from aspenfs.features.access.core.tokens.digests import CredentialDigests
from aspenfs.lru import Lru
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.retry import Retry

SUBJECTS_KEPT: Final = 10_000  # the size of the cache of parsed entities and groups
_EDITED: Final = "edited"
_ROWS_MAX: Final = limits.TXN_OPS_MAX - 8  # of one commit, which has guards of its own
_GROUPS_PER_STEP: Final = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class IdentityAlias:
    """The name of an entity or external group in one auth method. `key` stands for it in the index."""

    id: str
    accessor: str
    name: str
    key: str
    created_ns: int
    updated_ns: int
    metadata: Mapping[str, str] = field(default_factory=dict)  # from the last login
    custom_metadata: Mapping[str, str] = field(default_factory=dict)

    @property
    def reusable_name(self) -> str:
        """What stands for a user of userpass among former names; "" for an alias of another method."""
        return f"{self.accessor}/{self.key}" if self.accessor.startswith("userpass_") else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Invitation:
    """A link that sets the password of `user` in the auth method `accessor` (`logins/invitations.py`)."""

    accessor: str
    user: str
    digest: str  # of the link's secret
    salt: str  # of the password that it replaces
    created_ns: int
    expires_ns: int
    issuer: str  # the first of that caller's `CallerIdentity.marks`
    makers: str  # that caller's `CallerIdentity.lineage`
    credential: Mapping[str, object]  # from which that caller's present rights follow (`InvitationIssuers`)


@dataclass(frozen=True, slots=True, kw_only=True)
class IdentitySubject:
    """An entity or a group. `groups` contain it directly. `merged` are the entities that it has absorbed.

    `full_name`, `email` and `ssh_keys` are set by the entity itself (`personal.py`).
    """

    kind: str
    id: str
    name: str
    created_ns: int
    updated_ns: int = 0
    version: int = 0
    policies: tuple[str, ...] = ()
    metadata: Mapping[str, str] = field(default_factory=dict)
    aliases: tuple[IdentityAlias, ...] = ()
    groups: tuple[str, ...] = ()
    merged: tuple[str, ...] = ()
    is_disabled: bool = False
    is_external: bool = False
    full_name: str = ""
    email: str = ""
    ssh_keys: tuple[PersonalKey, ...] = ()
    invitation: Invitation | None = None
    until_s: int = 0  # an entity's end date (`end_dates.py`), or 0

    def has_ended(self, now_ns: int) -> bool:
        return 0 < self.until_s * 10**9 <= now_ns

    def alias_in(self, accessor: str) -> IdentityAlias | None:
        return next((alias for alias in self.aliases if alias.accessor == accessor), None)

    def aliases_outside(self, accessor: str) -> tuple[IdentityAlias, ...]:
        return tuple(alias for alias in self.aliases if alias.accessor != accessor)

    @property
    def listed_name(self) -> str:
        """The name by which lists of people denote it."""
        return f"@{self.name}" if self.kind == GROUP else self.name.lower()

    @property
    def grants(self) -> tuple[str, ...]:
        """Its policies from `aspen secrets allow`, with those of the entities that it has absorbed."""
        return tuple(name for name in map(grant_name, (self.id, *self.merged)) if name in self.policies)

    def index_rows(self) -> set[str]:
        kind = self.kind
        id_ = self.id
        rows: list[tuple[str, ...]] = [("name", id_, self.name), (f"{kind}-name", self.name.lower(), id_)]
        if self.is_disabled:
            rows.append(("disabled", id_))
        elif self.until_s:
            rows.append(("ends", id_, str(self.until_s)))
        if self.invitation:
            rows.append(("invited", id_))
        rows += [("merged", former, id_) for former in self.merged]
        rows += [("ssh-key", key.fingerprint, id_) for key in self.ssh_keys]
        if self.full_name or self.email:
            rows.append(("signature", id_, f"{self.full_name}<{self.email}"))
        for group in self.groups:
            rows += [("in", id_, group), (f"{kind}-members", group, id_)]
        for alias in self.aliases:
            rows += [
                (f"{kind}-alias", alias.accessor, alias.key, id_),
                (f"{kind}-alias-taken", alias.accessor, alias.key),  # two first logins conflict here
                (f"{kind}-alias-id", alias.id, id_),
            ]
            if kind == ENTITY and alias.accessor == UNIX:
                rows.append(("account", id_, alias.name))
        return {"/".join(map(segment, row)) for row in rows}


class IdentityRows:
    """Reads entities and groups through a cache, and changes them with `change`.

    `uid_of` returns the uid of this host's user with a name, if there is one, and `has_group` whether it has
    such a group.
    """

    def __init__(
        self,
        storage: SealedStorage,
        index: IdentityIndex,
        clock: Clock,
        entropy: Entropy,
        unix_ids: UnixIds,
        uid_of: Callable[[str], int | None] = lambda _: None,
        has_group: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self.former_names = FormerNames(index)
        self.unix_ids = unix_ids
        self.uid_of = uid_of
        self.has_group = has_group
        self.storage = storage
        self.index = index
        self.clock = clock
        self._entropy = entropy
        self._digests = CredentialDigests(storage, entropy)
        # Caches, by row, the revision at which it was parsed and its content.
        self._parsed: Lru[str, tuple[int, IdentitySubject]] = Lru(SUBJECTS_KEPT)

    def revision_of(self, row: str) -> int:
        stat = self.storage.stat(row)
        return stat.revision if stat is not None else 0

    async def read(self, kind: str, id_: str) -> tuple[int, IdentitySubject | None]:
        """Returns the revision of an entity's or group's row and its content, or 0 and None."""
        row = _row(kind, id_)
        revision = self.revision_of(row)
        cached = self._parsed.get(row)
        if cached is not None and cached[0] == revision:
            return cached
        entry = await self.storage.get(row) if revision else None
        if entry is None:
            return 0, None
        values = json.loads(entry.value)
        values["aliases"] = [IdentityAlias(**alias) for alias in values["aliases"]]
        values["ssh_keys"] = [PersonalKey(**key) for key in values.get("ssh_keys", ())]
        if "invitation" in values:
            values["invitation"] = Invitation(**values["invitation"])
        values = {name: tuple(value) if isinstance(value, list) else value for name, value in values.items()}
        return self._parsed.keep(row, (entry.revision, IdentitySubject(**values)))

    async def get(self, kind: str, id_: str) -> IdentitySubject | None:
        return (await self.read(kind, id_))[1]

    async def with_parents(self, ids: Iterable[str]) -> dict[str, IdentitySubject]:
        """Returns these groups and all that contain them, by id."""
        waiting = list(ids)
        groups = dict[str, IdentitySubject]()
        while waiting:
            if (id_ := waiting.pop()) not in groups and (group := await self.get(GROUP, id_)):
                groups[id_] = group
                waiting += group.groups
        return groups

    async def key_of(self, accessor: str, name: str) -> str:
        """Returns what stands for an alias in the index. It is a digest, since a role ID is a credential."""
        return name.lower() if accessor in (UNIX, TOKEN) else await self._digests.of(name)

    async def by_alias(self, kind: str, accessor: str, name: str) -> IdentitySubject | None:
        """Returns the entity or group with this alias. Case matters, as it does for the subject of a JWT."""
        name = alias_name(accessor, name)
        key = await self.key_of(accessor, name)
        subject = await self.get(kind, self.index.one(f"{kind}-alias", accessor, key))
        alias = subject.alias_in(accessor) if subject is not None else None
        return subject if alias is not None and alias.name == name else None

    def new_id(self) -> str:
        digits = self._entropy.random_bytes(16).hex()
        return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))

    def new(self, kind: str) -> IdentitySubject:
        """Returns an entity or group that is not stored yet, with a new id and a name made of it."""
        id_ = self.new_id()
        while self.index.named(kind, generated_name(kind, id_)):
            id_ = self.new_id()
        return IdentitySubject(
            kind=kind, id=id_, name=generated_name(kind, id_), created_ns=self.clock.time_ns()
        )

    async def new_alias(self, accessor: str, name: str) -> IdentityAlias:
        key = await self.key_of(accessor, name)
        now_ns = self.clock.time_ns()
        return IdentityAlias(
            id=self.new_id(), accessor=accessor, name=name, key=key, created_ns=now_ns, updated_ns=now_ns
        )

    async def change[T](self, edit: Callable[[IdentityEdit], Awaitable[T]], *, is_login: bool = False) -> T:
        """Runs `edit` and commits what it has put, again if somebody else was faster. Returns its result."""
        retry = Retry("too many concurrent changes to identities: try again")
        while retry.attempt():
            draft = IdentityEdit(self, is_login)
            result = await edit(draft)
            with suppress(errors.Conflict):
                await draft.commit()
                return result


class IdentityEdit:
    """One attempt at a change. It fails if a row that it has read has changed.

    Each change by an administrator rewrites the row `edited`, which every attempt reads. So names stay
    unique and groups free of cycles, while logins of different entities do not hold each other up.
    """

    def __init__(self, rows: IdentityRows, is_login: bool) -> None:
        self._rows = rows
        self._is_login = is_login
        # Maps a row to the revision that it must still have at each commit.
        self._guards = {_EDITED: rows.revision_of(_EDITED)}
        self._read: dict[str, tuple[int, IdentitySubject | None]] = {}  # by row: its revision and content
        self._written: dict[str, IdentitySubject | None] = {}  # by row; None deletes it
        self._records: dict[str, bytes | None] = {}  # the rows of `unix_ids.py`, for the first commit
        self.others: dict[str, bytes | None] = {}  # further rows for the last commit
        self.together: dict[SealedStorage, GuardedChanges] = {}  # other mounts' rows, for a single commit

    def exclude_logins(self) -> None:
        """Makes the attempt fail also if a login changes any entity, as by joining a group."""
        self._guards[CHANGED] = self._rows.revision_of(CHANGED)

    async def get(self, kind: str, id_: str) -> IdentitySubject | None:
        """Returns an entity or group as this edit has left it so far, or None if there is none."""
        row = _row(kind, id_)
        if row not in self._read:
            self._read[row] = await self._rows.read(kind, id_)
        return self._written.get(row, self._read[row][1])  # [1] is the stored content

    def put(self, subject: IdentitySubject) -> None:
        """Stores an entity or group, which must be new or come from `get`."""
        if subject.is_disabled:  # enabling it must not revive a link
            subject = replace(subject, invitation=None)
        row = _row(subject.kind, subject.id)
        _, stored = self._read.setdefault(row, (0, None))  # a new one has no row yet
        if subject != stored or row in self._written:
            now_ns = self._rows.clock.time_ns()
            self._written[row] = replace(subject, updated_ns=now_ns, version=subject.version + 1)

    def remove(self, subject: IdentitySubject) -> None:
        self._written[_row(subject.kind, subject.id)] = None

    def record_user(self, linked: str, user: AccountName) -> None:
        """Records the account for an alias in auth/unix, in place of any other."""
        if replaced := self._rows.unix_ids.recorded_user(linked):
            self._records[user_row(linked, replaced)] = None
        self._records[user_row(linked, user)] = b""

    def record_group(self, group: AccountName) -> None:
        """Records the gid of a Unix group, in place of any other. One edit takes GROUPS_AT_ONCE of them."""
        if replaced := self._rows.unix_ids.recorded_group(group.name):
            self._records[group_row(replaced)] = None
        self._records[group_row(group)] = b""

    def changes(self) -> list[tuple[IdentitySubject | None, IdentitySubject | None]]:
        """Returns each entity or group that this edit writes, before and after. None stands for absence."""
        return [(self._read[row][1], wanted) for row, wanted in self._written.items()]

    async def members(self, kind: str, group: str) -> list[IdentitySubject]:
        """Returns the entities or groups that `group` contains directly."""
        ids = self._rows.index.below(f"{kind}-members", group)
        return [member for id_ in ids if (member := await self.get(kind, id_))]

    async def set_members(self, kind: str, group: str, wanted: Iterable[str]) -> None:
        """Makes `wanted` the entities or groups in `group`. Raises InvalidArgument if one does not exist."""
        wanted_ids = dict.fromkeys(wanted)  # without duplicates, in order
        for member in await self.members(kind, group):
            if member.id not in wanted_ids:
                self.put(replace(member, groups=tuple(id_ for id_ in member.groups if id_ != group)))
        for id_ in wanted_ids:
            if (joining := await self.get(kind, id_)) is None:
                raise errors.InvalidArgument(f"invalid {kind} ID {id_[:60]!r}")
            self.put(replace(joining, groups=tuple(sorted({*joining.groups, group}))))

    async def groups_apart_from(self, entity: IdentitySubject, accessor: str) -> tuple[str, ...]:
        """Returns the groups of an entity without those that its logins at one auth method have given it."""
        groups = [await self._rows.get(GROUP, id_) for id_ in entity.groups]
        return tuple(group.id for group in groups if group and not group.alias_in(accessor))

    async def commit(self) -> None:
        """Writes the changes, in several commits only if they do not fit into one. Raises Conflict.

        `changes` and `expected` collect the next commit: the rows to write or, with None, to delete, and the
        revisions that rows must have. Each entity or group adds its own row, the changes of its index rows,
        and rows for the names that it gives up. The collected rows are committed early in two cases:

        - The next entity or group does not fit.
        - One joins or leaves so many groups that `_steps` splits its change. Each step writes the same row,
          so it needs its own commit, and expects the revision of the step before it.
        """
        changes = dict(self._records)
        expected: dict[str, int] = {}
        latest_ns = self._rows.former_names.latest_ns
        for row, wanted in self._written.items():
            revision, former = self._read[row]
            given_up: dict[str, bytes | None] = {}  # the rows for its former names and its former link
            names = [*self._given_up(former, wanted), *self._unused(former, wanted)] if former else []
            if former and names:
                # The times must ascend, even if the clock was set back.
                time_ns = max(self._rows.clock.time_ns(), latest_ns + 1)
                given_up = rows_giving_up(names, former.id, latest_ns, time_ns)
                latest_ns = time_ns
            given_up |= self._outdated_record(former)
            for subject in _steps(former, wanted):
                old_index = former.index_rows() if former else set()
                new_index = subject.index_rows() if subject else set()
                has_earlier_step = row in changes
                is_full = len(changes) + len(old_index ^ new_index) + len(given_up) >= _ROWS_MAX
                if changes and (has_earlier_step or is_full):
                    committed_at = await self._commit(changes, expected)
                    if has_earlier_step:
                        revision = committed_at
                    changes = {}
                    expected = {}
                changes[row] = _packed(subject) if subject else None
                expected[row] = revision
                former = subject  # the next step starts from this one
                self._add_index_changes(old_index, new_index, changes, expected)
            changes |= given_up
        if changes or self.together:
            await self._commit(changes | self.others, expected)

    def _outdated_record(self, former: IdentitySubject | None) -> dict[str, bytes | None]:
        """Returns the deletion of the record of an entity's link, if this edit leaves that link to nobody."""
        alias = former.alias_in(UNIX) if former and former.kind == ENTITY else None
        recorded = self._rows.unix_ids.recorded_user(alias.name) if alias else None
        if alias is None or recorded is None:
            return {}
        for subject in filter(None, self._written.values()):
            kept = subject.alias_in(UNIX) if subject.kind == ENTITY else None
            if kept is not None and kept.name == alias.name:
                return {}
        return {user_row(alias.name, recorded): None}

    def _add_index_changes(
        self, old: set[str], new: set[str], changes: dict[str, bytes | None], expected: dict[str, int]
    ) -> None:
        """Adds to a commit what turns the index rows `old` into `new`."""
        for gone in sorted(old - new):
            changes.setdefault(gone, None)  # unless it has moved to another entity
        changes |= dict.fromkeys(sorted(new - old), b"")
        # A new alias must be free, unless it comes from an entity or group that this edit changes too.
        expected |= {name: 0 for name in new - old if "-alias-taken/" in name and not self._had(name)}

    def _given_up(self, former: IdentitySubject, wanted: IdentitySubject | None) -> list[str]:
        """Returns the names that cease to denote an entity or group when `former` becomes `wanted`.

        `wanted` is None for a deletion or a merge. If the entity `alice` is renamed, the result is ["alice"],
        and "user/1000" too if the local user alice belongs to it by name alone. The header of
        `former_names.py` explains each form.
        """
        name = former.listed_name
        if wanted is not None and wanted.listed_name == name:
            return []
        if former.kind == GROUP:
            return [name, HOST + name] if self._rows.has_group(former.name) else [name]
        uid = self._rows.uid_of(name)
        if uid is not None and self._rows.index.of_account(uid, name) != former.id:
            # This host has a user of that name, who does not belong to this entity. The name goes on denoting
            # that user, so the entity gives up a stand-in for it.
            name = f"entity:{former.id}"
        is_merged = any(heir and former.id in heir.merged for heir in self._written.values())
        if wanted is not None or is_merged:
            # It lives on. A local user that belonged to it only by the old name stays with it, by its uid.
            return [name] if uid is None or former.alias_in(UNIX) else [name, f"user/{uid}"]
        # It is deleted, so the other names that tokens may have for it end too.
        token_names = [alias.key for alias in former.aliases if alias.accessor in (UNIX, TOKEN)]
        token_names += [id_ for id_ in (former.id, *former.merged) if ":" in id_]  # those of AppRoles
        return [name, *(ALIAS + other for other in token_names)]

    def _unused(self, former: IdentitySubject, wanted: IdentitySubject | None) -> list[str]:
        """Returns, each after USED, the names that an entity loses and that only policy templates have used.

        These are its removed users of userpass, and its own name if `_given_up` has returned a stand-in for
        that.
        """
        lost_names = {
            alias.reusable_name for alias in former.aliases if not wanted or alias not in wanted.aliases
        }
        if lost_names:
            for written in filter(None, self._written.values()):  # a moved alias takes its paths along
                lost_names -= {alias.reusable_name for alias in written.aliases}
        if f"entity:{former.id}" in self._given_up(former, wanted):
            lost_names.add(former.listed_name)
        return [USED + name for name in sorted(lost_names) if name]

    async def _commit(self, changes: Mapping[str, bytes | None], expected: Mapping[str, int]) -> int:
        """Makes one commit, which also rewrites `changed` and, unless for a login, `edited`. Returns its
        revision.
        """
        marks = dict.fromkeys((CHANGED,) if self._is_login else (CHANGED, _EDITED), b"")
        storage = self._rows.storage
        own_commit = ({**changes, **marks}, {**expected, **self._guards})
        revision = await storage.commit_together({storage: own_commit, **self.together})
        # A further commit of this edit must expect the marks that it has just written itself.
        self._guards |= {row: revision for row in marks if row in self._guards}
        return revision

    def _had(self, index_row: str) -> bool:
        """Whether one of the entities or groups that this edit writes had that index row before the edit."""
        formers = (self._read[row][1] for row in self._written)  # their stored contents
        return any(former and index_row in former.index_rows() for former in formers)


def _steps(
    former: IdentitySubject | None, wanted: IdentitySubject | None
) -> Iterator[IdentitySubject | None]:
    """Yields versions that each fit into a commit, `wanted` last. They leave groups before joining any.

    A change of up to _GROUPS_PER_STEP memberships yields only `wanted`. The earlier versions of a larger one
    differ from `former`, or for a new subject from `wanted`, only in their groups.
    """
    start = former or wanted
    old_groups = set(former.groups) if former else set()
    new_groups = set(wanted.groups) if wanted else set()
    moves = [*sorted(old_groups - new_groups), *sorted(new_groups - old_groups)]
    for count in range(_GROUPS_PER_STEP, len(moves), _GROUPS_PER_STEP):
        assert start is not None
        # `^` applies the first `count` moves: it removes the groups to leave, and adds those to join.
        yield replace(start, groups=tuple(sorted(old_groups ^ {*moves[:count]})))
    yield wanted


def _packed(subject: IdentitySubject) -> bytes:
    values = asdict(subject)
    if subject.invitation is None:
        del values["invitation"]  # releases up to 0.6.0 cannot read a row with that field
    if not subject.until_s:
        del values["until_s"]  # nor releases up to 0.7.0 with this one
    return json.dumps(values).encode()


def _row(kind: str, id_: str) -> str:
    return f"{kind}/{segment(id_[:200])}"


def grant_name(id_: str) -> str:
    """Returns the policy in which `grants.py` keeps the paths of an entity or a group."""
    return f"grant-{id_}".lower()


def alias_name(accessor: str, name: str) -> str:
    """Returns a name as the logins of that mount report it. An alias in another spelling would match none."""
    return name.lower() if accessor.startswith("userpass_") else name
