"""The storage of tokens. Rows are named by a digest of the token, so reading them yields no usable token.

    id/ID                   the token; ID is its digest
    accessor/ACCESSOR       its ID
    child/PARENT/ID         the index of children, which are revoked with their parent
    expiry/SECONDS-ID       the index by expiry time, for `tidy`
    personal/ENTITY/ID      the index of tokens with a scope, which have no parent
    personal-made           rewritten with each of those, so that their number can be bounded
    successor/FIRST/ID      the index of tokens that replace a stream's first; FIRST is its ID.ACCESSOR
    ended/ID                a revocation in progress: the token's children and leases may still exist
    orphaning/ID            a revoke-orphan in progress: the token may still have children

A token is valid only while all its ancestors are, its mount exists, and no cutoff (`cutoffs.py`) covers it.
This is checked at each use, so a revocation takes effect before the rows are deleted.

A revocation deletes the token first, then its children and secret leases. If the node stops in between, the
rows `ended/` and `orphaning/` record the remaining work, and `tidy` on any node completes it.

A token has three fields that release 0.2.0 cannot read, so they are stored only if set, which needs feature
level 4: `login` (what a renewal checks), `identity` (the entity's id) and `creator` (another entity that
disables it). The older field `entity` is a name. Policies of identities are never copied into a token.
"""

import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from itertools import islice, takewhile
from typing import Any, Final
from urllib.parse import quote

from aspenfs import errors, limits
from aspenfs.errors import Reason
from aspenfs.features.access.core.storage import Commit, EngineStorage
from aspenfs.features.access.core.tokens.batch_tokens import BatchTokenCipher, is_batch
from aspenfs.features.access.core.tokens.cutoffs import Cutoff, Cutoffs
from aspenfs.features.access.core.tokens.digests import CredentialDigests
from aspenfs.lru import Lru
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.retry import Retry

SECOND_NS: Final = 1_000_000_000
SPENT: Final = -1  # the value of `uses` once the last use has begun
LAST_USE_S: Final = 60  # how long the request with the last use can still look its token up
TOKENS_KEPT: Final = 10_000  # parsed ones
ROOT_PATH: Final = "auth/token/root"  # the path of tokens from init and generate-root; no cutoff applies
FIRST_TOKEN: Final = "first"  # in `Token.login` of a repeated login
MAKER: Final = "maker"  # in `Token.login`: the `Login.maker` of the login that it descends from
ORPHAN_OF: Final = "orphan-of"  # in `Token.login`: the marks of makers whom it outlasts, to list it by
MADE_BY: Final = "made-by"  # in `Token.login`: see `CallerIdentity.made_by`
NARROWED: Final = "narrowed"  # in `Token.login`: see `Token.is_narrowed`
ADDRESS: Final = "address"  # in `Token.login`: from where a person has logged in
OWN: Final = "own:"  # before a mark: the cutoff spares what the holder has made for machines
BATCH_ONLY: Final = "batch:"  # before a mark: the cutoff ends only the holder's own batch tokens
_BATCH: Final = limits.TXN_OPS_MAX // 6  # tokens removed by one commit: each has six rows
_PAGE: Final = 128  # tokens that are decrypted together, which takes the loop a few milliseconds
_ALWAYS: Final = ("accessor", "policies", "path", "created_ns")  # fields without a default
# Release 0.2.0 cannot read these fields, so a row has them only if they are set.
_NEWER: Final = ("login", "identity", "creator", "scope", "maker_policies", "named_ns")
_PERSONAL_MADE: Final = "personal-made"
_SECRET_BYTES: Final = 24
UNKNOWN_TOKEN: Final = "permission denied: the token is unknown, expired or revoked"
TOKEN_CHARACTERS: Final = len("hvs.") + _SECRET_BYTES * 4 // 3
_ACCESSOR_BYTES: Final = 18
_DIGITS: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"

Ended = Callable[[Sequence[str]], Awaitable[None]]
IsMounted = Callable[[str], Awaitable[bool]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Token:
    """The properties of a token, without the token string.

    `uses` is the number of uses left; 0 means unlimited. `expires_ns` is 0 if it never expires. `max_ttl_s`
    limits renewals, counted from the creation; 0 means the system's limit. `parent` is the parent's ID, or ""
    for an orphan. `login` is what its auth method checks again at a renewal. `identity` is the id of its
    entity, and `entity` only a name. `creator` is another entity, with which the token is disabled.
    `scope` and `maker_policies` narrow a personal token (`personal_tokens.py`). `named_ns` is the time at
    which `entity` was meant (`identity/former_names.py`).
    """

    accessor: str
    kind: str = "service"  # or "batch"
    policies: Sequence[str]
    path: str
    created_ns: int
    display_name: str = "token"
    entity: str = ""
    meta: dict[str, str] | None = None
    role: str = ""
    parent: str = ""
    ttl_s: int = 0
    max_ttl_s: int = 0
    explicit_max_ttl_s: int = 0
    period_s: int = 0
    expires_ns: int = 0
    renewed_ns: int = 0
    renewable: bool = False
    uses: int = 0
    cidrs: Sequence[str] = field(default_factory=tuple)
    login: dict[str, str] = field(default_factory=dict)
    identity: str = ""
    creator: str = ""
    scope: Mapping[str, Sequence[str]] = field(default_factory=dict)
    maker_policies: Sequence[str] = ()
    named_ns: int = 0

    @property
    def is_from_login(self) -> bool:
        """Whether an auth method has made it, and not the request of another token or a local user."""
        return self.path.startswith("auth/") and not self.path.startswith("auth/token/")

    @property
    def is_narrowed(self) -> bool:
        """Whether it has only its own policies, and not those of its entity and that entity's groups."""
        return NARROWED in self.login

    @property
    def makers(self) -> list[str]:
        """The `CallerIdentity.makers` of its user."""
        return self.login.get(MAKER, "").splitlines() + ([f"entity:{self.creator}"] if self.creator else [])


def descended_from(makers: Sequence[str]) -> dict[str, str]:
    """Returns the `Token.login` of a token that is made by a caller with these `CallerIdentity.makers`."""
    return {MAKER: "\n".join(dict.fromkeys(makers))} if makers else {}


@dataclass(frozen=True, slots=True)
class StoredToken:
    """A token with its ID and the revision of its row, which guards an update."""

    id: str
    token: Token
    revision: int


class TokenRows:
    """Stores, validates and revokes tokens.

    `ended` is called with the accessors of deleted tokens, possibly more than once for a token. `is_mounted`
    returns whether a path lies in an existing mount.
    """

    def __init__(
        self, storage: EngineStorage, clock: Clock, entropy: Entropy, ended: Ended, is_mounted: IsMounted
    ) -> None:
        self._storage = storage
        self._clock = clock
        self._entropy = entropy
        self._ended = ended
        self._digests = CredentialDigests(storage, entropy)
        self._batch = BatchTokenCipher(storage, entropy)
        self._cutoffs = Cutoffs(storage)
        self._is_mounted = is_mounted
        self._parsed: Lru[str, StoredToken] = Lru(TOKENS_KEPT)

    async def find(self, shown: str, *, spent: bool = False) -> StoredToken | None:
        """Returns the token whose string a client presents, or None if it is unknown or no longer valid."""
        if not is_batch(shown):
            return await self.valid(await self._digests.of(shown), spent=spent)
        values = await self._batch.open(shown)
        token = Token(**values) if values is not None else None
        if token is None or await self._is_over(token):
            return None
        if token.parent and await self.valid(token.parent) is None:
            return None
        return StoredToken("", token, 0)

    async def parent_of(self, token: Token) -> StoredToken | None:
        return await self.valid(token.parent) if token.parent else None

    async def start_ns(self, path: str) -> int:
        """Returns the time of creation for a new token: now, but after each cutoff of its path."""
        return max(self._clock.time_ns(), await self._cutoffs.time_ns(path) + 1)

    async def seal(self, token: Token) -> str:
        """Encrypts `token` into the string of a batch token."""
        return await self._batch.seal(
            {name: value for name, value in asdict(token).items() if value or name in _ALWAYS}
        )

    async def by_accessor(self, accessor: str) -> StoredToken | None:
        """Returns the valid token with this accessor, also during its last use, or None."""
        entry = await self._storage.get(f"accessor/{accessor}") if _is_name(accessor) else None
        return await self.valid(entry.value.decode(), spent=True) if entry is not None else None

    async def valid(self, id_: str, spent: bool = False) -> StoredToken | None:
        """Returns the token with this ID if it is valid; with `spent`, also during its last use."""
        stored = link = await self._read(id_)  # `link` goes up from the token through its ancestors
        if stored is None or (stored.token.uses == SPENT and not spent):
            return None
        while link is not None and not await self._is_over(link.token):
            if not link.token.parent:
                return stored
            parent = await self._read(link.token.parent)
            if parent is None:
                # A revoke-orphan may have detached it while its parent was read. Then it is checked anew.
                reread = await self._read(link.id)
                if reread and not reread.token.parent:
                    parent = reread
            link = parent
        return None

    async def _is_over(self, token: Token) -> bool:
        """Whether the token itself has expired, is covered by a cutoff or has lost its mount."""
        if token.expires_ns and token.expires_ns <= self._clock.time_ns():
            return True
        if token.path == ROOT_PATH:
            return False
        is_cut_off = token.created_ns <= await self._cutoffs.time_ns(token.path)
        return is_cut_off or not await self._is_mounted(token.path)

    async def _read(self, id_: str) -> StoredToken | None:
        stat = self._storage.stat(f"id/{id_}")
        known = self._parsed.get(id_)
        if stat is not None and known is not None and known.revision == stat.revision:
            return known
        entry = await self._storage.get(f"id/{id_}") if stat is not None else None
        if entry is None:
            self._parsed.drop(id_)
            return None
        return self._parsed.keep(id_, StoredToken(id_, Token(**json.loads(entry.value)), entry.revision))

    async def use(self, found: StoredToken) -> Token:
        """Consumes one use of a token, if its uses are limited. Raises AccessDenied if none is left."""
        retry = Retry("too many concurrent uses of this token: try again")
        while retry.attempt():
            token = found.token
            if not token.uses:
                return token
            used = replace(token, uses=token.uses - 1)
            if not used.uses:  # that was the last use, and 0 would mean unlimited
                end_ns = self._clock.time_ns() + LAST_USE_S * SECOND_NS
                used = replace(token, uses=SPENT, expires_ns=min(token.expires_ns or end_ns, end_ns))
            try:
                await self.change(found, used)
                return used
            except errors.Conflict:
                reread = await self.valid(found.id)
                if reread is None:
                    raise errors.AccessDenied(UNKNOWN_TOKEN).because(Reason.UNKNOWN_TOKEN) from None
                found = reread

    async def add(
        self,
        token: Token,
        secret: str,
        parent: StoredToken | None,
        guards: Mapping[str, int] = {},
        commit: Commit | None = None,
    ) -> tuple[str, Token]:
        """Stores a new token, and returns its string and the token with its accessor.

        The string is `secret`, or random if that is empty.

        `guards` are rows with their revisions, which it rewrites. Raises Conflict if one of them or `parent`
        has changed, and AlreadyExists if `secret` is in use.
        """
        shown = secret or "hvs." + _word(self._entropy.random_bytes(_SECRET_BYTES))
        token = replace(token, accessor=_word(self._entropy.random_bytes(_ACCESSOR_BYTES)))
        id_ = await self._digests.of(shown)
        changes: dict[str, bytes | None] = {
            f"id/{id_}": _packed(token),
            f"accessor/{token.accessor}": id_.encode(),
            **dict.fromkeys((*_links(id_, token), *guards), b""),
        }
        expected = {f"id/{parent.id}": parent.revision} if parent is not None else {}
        if secret and self._storage.stat(f"id/{id_}") is not None:
            raise errors.AlreadyExists("cannot create a token with a duplicate ID")
        await (commit or self._storage.commit)(changes, {**expected, **guards, f"id/{id_}": 0})
        return shown, token

    async def change(
        self, found: StoredToken, token: Token, *markers: str, commit: Commit | None = None
    ) -> None:
        """Replaces a stored token, and writes the empty rows `markers` in the same commit.

        Raises Conflict if the token has changed since `found` was read.
        """
        # The former index rows are deleted, unless the new token has them too.
        changes: dict[str, bytes | None] = dict.fromkeys(_links(found.id, found.token))
        changes |= dict.fromkeys((*_links(found.id, token), *markers), b"")
        await (commit or self._storage.commit)(
            {**changes, f"id/{found.id}": _packed(token)}, {f"id/{found.id}": found.revision}
        )

    def personal(self, entities: Iterable[str]) -> list[str]:
        """Returns the IDs of the personal tokens of these entities, valid or not."""
        return [id_ for entity in entities for id_ in self._storage.names(_personal(entity))]

    def personal_guard(self) -> dict[str, int]:
        """Returns the `guards` with which `add` fails if another personal token is made first."""
        stat = self._storage.stat(_PERSONAL_MADE)
        return {_PERSONAL_MADE: stat.revision if stat is not None else 0}

    def accessors(self) -> list[str]:
        return self._storage.names("accessor/")

    async def pages(self) -> AsyncIterator[list[StoredToken]]:
        """Yields the valid tokens, also those whose last use is in progress.

        Each page costs at most one request to the key process. It may cost none, and then never suspends, so
        the caller must let other tasks run between pages.
        """
        after = ""
        while ids := self._storage.names("id/", after=after, limit=_PAGE):
            after = ids[-1]
            await self._parse_together([id_ for id_ in ids if not self._is_parsed(id_)])
            yield [stored for id_ in ids if (stored := await self.valid(id_, spent=True))]

    def _is_parsed(self, id_: str) -> bool:
        stat = self._storage.stat(f"id/{id_}")
        known = self._parsed.get(id_)
        return stat is not None and known is not None and known.revision == stat.revision

    async def _parse_together(self, ids: Sequence[str]) -> None:
        """Fills the cache, which `_read` still compares with each row's revision."""
        entries = await self._storage.get_many([f"id/{id_}" for id_ in ids])
        for id_, entry in zip(ids, entries, strict=True):
            if entry is not None:
                self._parsed.keep(id_, StoredToken(id_, Token(**json.loads(entry.value)), entry.revision))

    async def revoke(self, *ids: str, commit: Commit | None = None) -> None:
        """Revokes the tokens with these IDs, with all their descendants and secret leases.

        `commit` makes the first transaction, even if there is no token.
        """
        waiting = list(ids)
        gone = []
        while waiting or commit:
            batch = waiting[:_BATCH]
            waiting = waiting[_BATCH:]
            gone += await self._remove(batch, commit=commit)
            commit = None
            waiting += self._children(batch)
        await self._finish(gone)

    async def revoke_successors(self, *, shown: str = "", accessor: str = "") -> bool:
        """Revokes the tokens that streams have got in place of this one, which may have expired long ago.
        Returns whether there were any.
        """
        revoked: set[str] = set()
        while firsts := self._storage.names("successor/"):  # again, since a stream may just have got another
            id_or_accessor = accessor or await self._digests.of(shown)
            matching = (first for first in firsts if id_or_accessor in first.rstrip("/").rsplit(".", 1))
            ids = {id_ for first in matching for id_ in self._storage.names(f"successor/{first}")} - revoked
            if not ids:
                break
            await self.revoke(*sorted(ids))
            revoked |= ids
        return bool(revoked)

    async def void_below(self, prefix: str) -> Cutoff:
        """Invalidates, with one commit, all tokens created at or below `prefix`, and their descendants.

        `sweep`, or else `tidy`, deletes their rows and revokes their secret leases.
        """
        return await self._cutoffs.add(prefix, self._clock.time_ns())

    async def void_unstored(self, mark: str) -> None:
        """Sets `voided_ns` of a holder to now. `mark` is one of `CallerIdentity.marks`."""
        await self._cutoffs.add(f"/{mark}", self._clock.time_ns(), is_swept=False)

    async def voided_ns(self, *marks: str) -> int:
        """Returns the time up to which a holder's batch tokens and certificates are revoked, or 0."""
        return max([await self._cutoffs.time_ns(f"/{mark}") for mark in marks])

    async def own_voided_ns(self, entity: str) -> int:
        """Returns the time up to which the certificates that prove an entity itself are revoked, or 0."""
        return await self.voided_ns(f"entity:{entity}", f"{OWN}entity:{entity}")

    @property
    def may_have_batch_tokens(self) -> bool:
        return self._batch.is_in_use()

    async def sweep(self, cutoff: Cutoff, *, is_fresh: bool = False) -> None:
        """Revokes the tokens that a cutoff covers. It reads all tokens, since there is no index by path.

        `is_fresh` means that the cutoff's revision is that of its creation, not of a later resealing. A token
        with an earlier revision is then covered even if the clock of the node that created it was ahead.
        """
        after = ""
        while ids := self._storage.names("id/", after=after, limit=_BATCH):
            after = ids[-1]
            covered = []
            entries = await self._storage.get_many([f"id/{id_}" for id_ in ids])
            for id_, entry in zip(ids, entries, strict=True):
                token = Token(**json.loads(entry.value)) if entry is not None else None
                if token is None or token.path == ROOT_PATH or not cutoff.covers(token.path):
                    continue
                creation = self._storage.stat(f"accessor/{token.accessor}")  # no renewal writes this row
                was_stored_before = is_fresh and creation and creation.revision < cutoff.revision
                if token.created_ns <= cutoff.time_ns or was_stored_before:
                    covered.append(id_)
            await self.revoke(*covered)
        with suppress(errors.Conflict):  # a newer cutoff of the same path has a sweep of its own
            await self._cutoffs.finish(cutoff, keep=self._batch.is_in_use())

    def _children(self, ids: Iterable[str]) -> list[str]:
        return [child for id_ in ids for child in self._storage.names(f"child/{id_}/")]

    async def revoke_orphan(self, found: StoredToken) -> None:
        """Revokes a token and makes its children orphans. If that fails halfway, `tidy` completes it."""
        # As a spent token it can make no more children. It must not expire meanwhile, since that would revoke
        # the children that are not detached yet.
        await self.change(found, replace(found.token, uses=SPENT, expires_ns=0), f"orphaning/{found.id}")
        await self._remove_alone(found.id)

    async def _remove_alone(self, id_: str) -> None:
        while children := self._storage.names(f"child/{id_}/", limit=_BATCH):
            for child in children:
                await self._orphan(id_, child)
        await self._finish(await self._remove([id_]))

    async def _orphan(self, parent: str, child: str) -> None:
        """Detaches a child from its parent.

        It retries conflicts, since the client cannot repeat the revocation.
        """
        retry = Retry("the token is revoked; a child of this token is busy and will be orphaned later")
        while retry.attempt():
            entry = await self._storage.get(f"id/{child}")
            if entry is None:
                await self._storage.commit({f"child/{parent}/{child}": None})
                return
            known = StoredToken(child, Token(**json.loads(entry.value)), entry.revision)
            with suppress(errors.Conflict):
                await self.change(known, replace(known.token, parent=""))
                return

    async def _remove(
        self, ids: Sequence[str], due_ns: int = 0, commit: Commit | None = None
    ) -> list[tuple[str, str]]:
        """Deletes these tokens, but not their children. Returns (ID, accessor) for each token deleted.

        With `due_ns`, only tokens expired by then are deleted, and Conflict is raised if one is renewed
        meanwhile.
        """
        entries = await self._storage.get_many([f"id/{id_}" for id_ in ids])
        changes: dict[str, bytes | None] = {}
        expected = {}
        gone = []
        for id_, entry in zip(ids, entries, strict=True):
            if entry is None:
                continue
            token = Token(**json.loads(entry.value))
            if due_ns:
                if not 0 < token.expires_ns <= due_ns:
                    continue
                expected[f"id/{id_}"] = entry.revision
            gone.append((id_, token.accessor))
            changes |= dict.fromkeys((f"id/{id_}", f"accessor/{token.accessor}", *_links(id_, token)))
            changes |= {f"ended/{id_}": token.accessor.encode(), f"orphaning/{id_}": None}
        if changes or commit:
            await (commit or self._storage.commit)(changes, expected)
        return gone

    async def _finish(self, gone: Sequence[tuple[str, str]]) -> None:
        """Ends the secret leases of the tokens that `_remove` has deleted, then drops their rows `ended/`."""
        if gone:
            await self._ended([accessor for _, accessor in gone])
        for at in range(0, len(gone), _BATCH):
            await self._storage.commit({f"ended/{id_}": None for id_, _ in gone[at : at + _BATCH]})

    def expiring(self, until_s: int) -> Iterable[str]:
        """Yields the IDs of the stored tokens that expire by `until_s`, the earliest first."""
        rows = takewhile(lambda row: row <= f"expiry/{until_s:012d}-~", self._storage.walk("expiry/"))
        return (row.partition("-")[2] for row in rows)

    def has_expired(self, now_ns: int) -> bool:
        """Whether any stored token has expired by `now_ns`, so that `expire` has work."""
        return any(row <= f"{now_ns // SECOND_NS:012d}-~" for row in self._storage.names("expiry/", limit=1))

    async def tidy(self, now_ns: int) -> None:
        """Completes interrupted revocations, and deletes expired tokens."""
        for cutoff in await self._cutoffs.unswept():
            await self.sweep(cutoff)
        for id_ in self._storage.names("orphaning/", limit=_BATCH):
            with suppress(errors.Conflict):  # a child is still busy
                await self._remove_alone(id_)
        await self.expire(now_ns)

    async def expire(self, now_ns: int) -> None:
        """Removes the tokens that have expired and their descendants, and ends their leases."""
        end = f"expiry/{now_ns // SECOND_NS:012d}-~"  # ~ sorts after each ID

        def due_rows() -> list[str]:
            return list(islice(takewhile(lambda path: path <= end, self._storage.walk("expiry/")), _BATCH))

        while rows := due_rows():
            try:
                await self._remove([row.partition("-")[2] for row in rows], now_ns)
            except errors.Conflict:
                return  # somebody has renewed one this moment; the others can wait for the next time
            stale = [row for row in rows if self._storage.stat(row) is not None]
            await self._storage.commit(dict.fromkeys(stale))
        # This completes those removals, and any revocation that was interrupted.
        while ids := self._storage.names("ended/", limit=_BATCH):
            entries = await self._storage.get_many([f"ended/{id_}" for id_ in ids])
            await self.revoke(*self._children(ids))
            accessors = [entry.value.decode() if entry is not None else "" for entry in entries]
            await self._finish(list(zip(ids, accessors, strict=True)))


def _packed(token: Token) -> bytes:
    fields: dict[str, Any] = {
        name: value for name, value in asdict(token).items() if value or name not in _NEWER
    }
    return json.dumps(fields).encode()


def _links(id_: str, token: Token) -> list[str]:
    """Returns the names of a token's index rows: by parent, entity or first token, and by expiry time."""
    links = [f"child/{token.parent}/{id_}"] if token.parent else []
    if first := token.login.get(FIRST_TOKEN):
        links.append(f"successor/{first}/{id_}")
    if token.scope:
        links.append(_personal(token.identity) + id_)
    if token.expires_ns:
        links.append(f"expiry/{token.expires_ns // SECOND_NS + 1:012d}-{id_}")
    return links


def _personal(entity: str) -> str:
    return f"personal/{quote(entity, safe=':')}/"


def _word(number: bytes) -> str:
    """Encodes random bytes as letters and digits, so that a double click selects the whole token."""
    value = int.from_bytes(number, "little")
    digits = []
    for _ in range(len(number) * 4 // 3):
        value, digit = divmod(value, 62)
        digits.append(_DIGITS[digit])
    return "".join(digits)


def _is_name(accessor: str) -> bool:
    return accessor.isalnum() and len(accessor) < 100
