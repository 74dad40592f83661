"""The secret IDs of AppRoles: the credentials with which programs log in. Only their digests are stored.

secret/ROLE/DIGEST          a secret ID
secret-accessor/ROLE/ID     its digest, by its accessor, which may be listed
maker/ROLE/ID               who has created it: `CallerIdentity.lineage`. Releases up to 0.4.0 neither
                            write nor delete this row
expiry/SECONDS-ROLE/DIGEST  the index by expiry time, for `tidy`
"""

import json
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import asdict, dataclass, field, replace
from itertools import islice, takewhile
from typing import Any, Final

from aspenfs import errors, limits
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins import addresses, names
from aspenfs.features.access.core.mounts import Tuning, capped_warning
from aspenfs.features.access.core.request import DONE, JSON, SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.storage import EngineStorage, StorageEntry
from aspenfs.features.access.core.tokens.digests import CredentialDigests
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.retry import Retry

SECOND_NS: Final = 1_000_000_000
TEXT_MAX: Final = 4_096
_BATCH: Final = limits.TXN_OPS_MAX // 4
_WRITES: Final = (SecretsOperation.CREATE, SecretsOperation.UPDATE)


@dataclass(frozen=True, slots=True, kw_only=True)
class SecretId:
    """The stored properties of a secret ID.

    `uses` is the number of logins left; 0 means unlimited. `cidrs` restricts the addresses that may log in,
    and `token_cidrs` those that may use the resulting tokens.
    """

    accessor: str
    uses: int = 0
    ttl_s: int = 0
    created_ns: int = 0
    used_ns: int = 0
    expires_ns: int = 0  # 0: never
    metadata: Mapping[str, str] = field(default_factory=dict)
    cidrs: Sequence[str] = ()
    token_cidrs: Sequence[str] = ()


class SecretIds:
    def __init__(
        self,
        storage: EngineStorage,
        clock: Clock,
        entropy: Entropy,
        digests: CredentialDigests,
        tuned: Callable[[], Tuning],
    ) -> None:
        self._tuned = tuned
        self._storage = storage
        self._clock = clock
        self._entropy = entropy
        self._digests = digests

    async def handle(self, role: str, most: SecretId, path: str, request: SecretsRequest) -> SecretsResponse:
        """Handles the paths of secret IDs below `role/NAME/`. `most` has the role's limits for them."""
        operation = request.operation
        data = request.data
        if operation is SecretsOperation.LIST and path.rstrip("/") == "secret-id":
            return names.listed(self._storage.names(f"secret-accessor/{role}/"))
        if operation not in (*_WRITES, SecretsOperation.DELETE):
            raise errors.NotSupported("unsupported operation")
        match path:
            case "secret-id":
                return await self._add(role, most, request, new_id(self._entropy))
            case "custom-secret-id":
                return await self._add(role, most, request, _needed(data, "secret_id"))
            case "secret-id/lookup" | "secret-id/destroy":
                digest = await self._digests.of(_needed(data, "secret_id"))
            case "secret-id-accessor/lookup" | "secret-id-accessor/destroy":
                digest = await self._by_accessor(role, _needed(data, "secret_id_accessor"))
            case _:
                raise errors.NotFound(f"no handler for this path: a role has no {path}")
        stored = await self._find(role, digest)
        if stored is None:
            return DONE
        if path.endswith("lookup"):
            return SecretsResponse(data=_show(stored[0]))
        await self._storage.commit(dict.fromkeys(_rows(role, digest, stored[0])))
        return DONE

    async def use(self, role: str, shown: str, remote: str) -> tuple[SecretId, str] | None:
        """Consumes one use of the secret ID `shown` for a login.

        Returns it with the text of its row `maker/`, or None if it is unknown or expired. Raises
        InvalidArgument if the address `remote` is not allowed.
        """
        digest = await self._digests.of(shown)
        retry = Retry("too many concurrent logins with this secret ID: try again")
        while retry.attempt():
            stored = await self._find(role, digest)
            if stored is None:
                return None
            secret, revision = stored
            if not addresses.allow(secret.cidrs, remote):
                raise errors.InvalidArgument(
                    f'source address "{remote}" unauthorized through CIDR restrictions on the secret ID'
                )
            row = await self._storage.get(f"maker/{role}/{secret.accessor}")
            maker = row.value.decode() if row else ""
            if not secret.uses:
                return secret, maker
            used = replace(secret, uses=secret.uses - 1, used_ns=self._clock.time_ns())
            changes: dict[str, bytes | None] = {f"secret/{role}/{digest}": _packed(used)}
            if not used.uses:  # that was its last use, so it is deleted
                changes = dict.fromkeys(_rows(role, digest, secret))
            try:
                await self._storage.commit(changes, {f"secret/{role}/{digest}": revision})
                return secret, maker
            except errors.Conflict:
                continue

    async def held(self, roles: Set[str], marks: Set[str]) -> list[tuple[str, str]]:
        """Returns role and accessor of each valid secret ID of `roles`, or that `marks` have created."""
        held_ids = []
        for path in list(self._storage.walk("secret-accessor/")):
            _, role, accessor = path.split("/")
            digest, maker = await self._storage.get_many([path, f"maker/{role}/{accessor}"])
            is_held = role in roles or (maker and not marks.isdisjoint(maker.value.decode().splitlines()))
            if digest and is_held and await self._find(role, digest.value.decode()):
                held_ids.append((role, accessor))
        return held_ids

    async def _find(self, role: str, digest: str) -> tuple[SecretId, int] | None:
        entry = await self._storage.get(f"secret/{role}/{digest}")
        if entry is None:
            return None
        secret = SecretId(**json.loads(entry.value))
        if secret.expires_ns and secret.expires_ns <= self._clock.time_ns():
            return None
        return secret, entry.revision

    async def _by_accessor(self, role: str, accessor: str) -> str:
        entry: StorageEntry | None = None
        if "/" not in accessor:
            entry = await self._storage.get(f"secret-accessor/{role}/{accessor}")
        if entry is None:
            raise errors.NotFound(f'failed to find accessor entry for secret_id_accessor: "{accessor[:60]}"')
        return entry.value.decode()

    async def _add(self, role: str, most: SecretId, request: SecretsRequest, shown: str) -> SecretsResponse:
        now = self._clock.time_ns()
        data = request.data
        uses = fields.integer(data, "num_uses", most.uses)
        ttl_s = fields.duration_s(data, "ttl", most.ttl_s)
        if uses < 0 or (most.uses and not 0 < uses <= most.uses):
            raise errors.InvalidArgument("num_uses cannot be higher than the role's secret_id_num_uses")
        if most.ttl_s and not 0 < ttl_s <= most.ttl_s:
            raise errors.InvalidArgument("ttl cannot be longer than the role's secret_id_ttl")
        cidrs = addresses.ranges(data, "cidr_list")
        if most.cidrs and not addresses.are_within(cidrs, most.cidrs):
            raise errors.InvalidArgument("cidr_list: must be within the role's secret_id_bound_cidrs")
        token_cidrs = addresses.ranges(data, "token_bound_cidrs")
        if most.token_cidrs and not addresses.are_within(token_cidrs, most.token_cidrs):
            raise errors.InvalidArgument("token_bound_cidrs: must be within the role's token_bound_cidrs")
        ttl_s, warnings = _bounded(ttl_s, self._tuned())
        secret = SecretId(
            accessor=new_id(self._entropy),
            uses=uses,
            ttl_s=ttl_s,
            created_ns=now,
            used_ns=now,
            expires_ns=now + ttl_s * SECOND_NS if ttl_s else 0,
            metadata=_metadata(data),
            cidrs=cidrs,
            token_cidrs=token_cidrs,
        )
        digest = await self._digests.of(shown)
        row, accessor, maker, *others = _rows(role, digest, secret)
        # The role's row must be there still: else this would outlive it.
        expected = {row: 0, **self._revision(f"role/{role}")}
        changes = {row: _packed(secret), accessor: digest.encode(), **dict.fromkeys(others, b"")}
        changes[maker] = request.caller.lineage.encode()
        try:
            await self._storage.commit(changes, expected)
        except errors.Conflict:
            if self._storage.stat(row) is not None:
                raise errors.InvalidArgument("SecretID is already registered") from None
            raise
        return SecretsResponse(
            warnings=warnings,
            data={
                "secret_id": shown,
                "secret_id_accessor": secret.accessor,
                "secret_id_num_uses": uses,
                "secret_id_ttl": ttl_s,
            },
        )

    def _revision(self, path: str) -> dict[str, int]:
        stat = self._storage.stat(path)
        if stat is None:
            raise errors.NotFound("the role does not exist any more")
        return {path: stat.revision}

    async def remove_all(self, role: str) -> None:
        while digests := self._storage.names(f"secret/{role}/", limit=_BATCH):
            await self._remove([(role, digest) for digest in digests])

    async def _remove(self, wanted: Sequence[tuple[str, str]]) -> None:
        entries = await self._storage.get_many([f"secret/{role}/{digest}" for role, digest in wanted])
        rows = []
        for (role, digest), entry in zip(wanted, entries, strict=True):
            if entry is not None:
                rows += _rows(role, digest, SecretId(**json.loads(entry.value)))
        await self._storage.commit(dict.fromkeys(rows))

    async def tidy(self) -> None:
        """Deletes expired secret IDs. Their expiry never changes, so this cannot race with a renewal."""
        end = f"expiry/{self._clock.time_ns() // SECOND_NS:012d}-"

        def due_rows() -> list[str]:
            return list(islice(takewhile(lambda path: path <= end, self._storage.walk("expiry/")), _BATCH))

        while rows := due_rows():
            parts = [row.partition("-")[2].rpartition("/") for row in rows]
            await self._remove([(role, digest) for role, _, digest in parts])
            await self._storage.commit(dict.fromkeys(rows))


def new_id(entropy: Entropy) -> str:
    """Returns a random id formatted like a UUID, as Vault's ids are."""
    digits = entropy.random_bytes(16).hex()
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def _bounded(ttl_s: int, tuning: Tuning) -> tuple[int, list[str]]:
    """Returns the TTL within the limit of the mount, and a warning if that has shortened it."""
    if ttl_s > tuning.max_s:
        return tuning.max_s, [capped_warning("TTL", ttl_s, tuning.max_s)]
    if not ttl_s and tuning.bound_s:
        limit = fields.show_duration(tuning.bound_s)
        return tuning.bound_s, [f"this secret ID expires after {limit}, the max_lease_ttl of its mount"]
    return ttl_s, []


def _rows(role: str, digest: str, secret: SecretId) -> list[str]:
    rows = [
        f"secret/{role}/{digest}",
        f"secret-accessor/{role}/{secret.accessor}",
        f"maker/{role}/{secret.accessor}",
    ]
    if secret.expires_ns:
        rows.append(f"expiry/{secret.expires_ns // SECOND_NS + 1:012d}-{role}/{digest}")
    return rows


def _packed(secret: SecretId) -> bytes:
    return json.dumps(asdict(secret)).encode()


def _needed(data: JSON, name: str) -> str:
    text = fields.text(data, name, "").strip()
    if not text or len(text) > TEXT_MAX:
        raise errors.InvalidArgument(
            f"missing {name}" if not text else f"{name}: the value is too long (limit {TEXT_MAX} characters)"
        )
    return text


def _metadata(data: JSON) -> dict[str, str]:
    """Parses the field `metadata`, which Vault's clients send as an object, as JSON text or as "a=b,c=d"."""
    metadata = data.get("metadata") or {}
    if isinstance(metadata, str):
        text = metadata
        try:
            metadata = json.loads(text) if len(text) <= TEXT_MAX else None
        except ValueError, RecursionError:
            pairs = [pair.partition("=") for pair in fields.texts(data, "metadata")]
            is_list = all(name and value for name, _, value in pairs) and not text.lstrip().startswith("{")
            metadata = {name.strip(): value.strip() for name, _, value in pairs} if is_list else None
    if not isinstance(metadata, dict) or any(not isinstance(value, str) for value in metadata.values()):
        raise errors.InvalidArgument('metadata: must be a map of strings, such as {"host": "web-1"}')
    return metadata


def _show(secret: SecretId) -> dict[str, Any]:
    return {
        "secret_id_accessor": secret.accessor,
        "secret_id_num_uses": secret.uses,
        "secret_id_ttl": secret.ttl_s,
        "creation_time": fields.show_time(secret.created_ns),
        "expiration_time": fields.show_time(secret.expires_ns) or "0001-01-01T00:00:00Z",  # as Vault: never
        "last_updated_time": fields.show_time(secret.used_ns),
        "metadata": secret.metadata,
        "cidr_list": list(secret.cidrs),
        "token_bound_cidrs": list(secret.token_cidrs),
    }
