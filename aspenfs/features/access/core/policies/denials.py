"""Copies into clear rows what a sealed node needs to apply `deny` to its local users.

Repositories, topics and keys serve local users without the keys of the secrets, and without waiting. So
unsealed nodes derive these rows from the sealed ones, and `local_subjects.py` reads only them. They can only
take rights away. There are none unless a local user can have a policy that denies a path of `AREAS`.

    s/d/               rewritten with each change; its revision validates caches
    s/d/policy/NAME    [[path, bits of capabilities], ...] of the rules for `AREAS`
    s/d/user/NAME      [uid, gid, policies, hosts] of a rule of auth/unix, and its account if it has one
    s/d/holder/ID      [policies, values of their templates] of a group, or an entity that can be a local user

A change of a policy, rule or identity is answered after the copy is committed.

Each unsealed node also repairs the copy within 2 s of a change, or of its unsealing. That covers a node that
fails between the two commits, and changes through release 0.3.0.

A copy in memory would be lost at a restart, and would miss later changes. Refusing local users while sealed
would stop pushes and queues after each reboot.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import msgpack

from aspenfs import limits
from aspenfs.features.access.core.identity.former_names import FormerNames
from aspenfs.features.access.core.identity.index import IDENTITY, generated_name
from aspenfs.features.access.core.identity.names import ENTITY, GROUP
from aspenfs.features.access.core.identity.people import template_values
from aspenfs.features.access.core.identity.reused_names import INHERITED, withheld_values
from aspenfs.features.access.core.identity.rows import IdentityRows, IdentitySubject
from aspenfs.features.access.core.logins.users import UnixUser
from aspenfs.features.access.core.policies import policy_store
from aspenfs.features.access.core.policies.rules import DENY, AclRule
from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.features.access.core.unsealed import SYSTEM, USERS, UnsealedCore
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, Operation, compare_mod_revision, delete, prefix_end, put

ROWS: Final = b"s/d/"
AREAS: Final = ("forge", "forge-checks", "topics", "keys", "events")
SOURCE_PATHS: Final = ("sys/polic", f"{USERS.path}/", f"{IDENTITY.path}/")  # of requests that change them
_POLICIES: Final = ENTRIES + bytes.fromhex(SYSTEM.storage) + policy_store.ROWS.encode()
_USERS: Final = ENTRIES + bytes.fromhex(USERS.storage) + b"changed"
_IDENTITIES: Final = ENTRIES + bytes.fromhex(IDENTITY.storage)
_CHANGED: Final = _IDENTITIES + b"changed"
_EDITED: Final = _IDENTITIES + b"edited"  # by every change but a login's
_MARKS: Final = frozenset((ROWS, _USERS, _CHANGED, _EDITED))  # rows whose revisions show that others changed
_Rules = list[tuple[str, int]]


def revision(store: Store) -> int:
    """Returns the revision of the last change of the rows; 0 if there has been none."""
    row = store.get(ROWS)
    return row.mod_revision if row is not None else 0


def policy_names(store: Store) -> list[str]:
    """Returns the names of the stored policies, which a sealed node can read too."""
    rows = store.range(_POLICIES, prefix_end(_POLICIES), keys_only=True)
    return [key[len(_POLICIES) :].decode() for key, _ in rows]


def read(store: Store, kind: str) -> dict[str, Any]:
    """Returns the content of the rows of one kind, by name."""
    prefix = ROWS + f"{kind}/".encode()
    rows = store.range(prefix, prefix_end(prefix))
    return {key[len(prefix) :].decode(): msgpack.unpackb(row.value) for key, row in rows}


class Denials:
    """Keeps the rows up to date.

    Every unsealed node does, so a change is copied also if the node that made it has failed, or runs an older
    release.
    """

    def __init__(self, store: Store, opened: Callable[[], UnsealedCore]) -> None:
        self._store = store
        self._opened = opened
        self._rules: dict[bytes, tuple[int, _Rules]] = {}  # by the key of a policy, with its revision
        self._sources: dict[bytes, int] = {ROWS: -1}  # the revisions of the rows that were last copied

    def _revisions(self) -> dict[bytes, int]:
        """Returns the revisions of all policies and of `_MARKS`. Events would miss a state transfer."""
        policies = self._store.range(_POLICIES, prefix_end(_POLICIES), keys_only=True)
        others = ((key, self._store.get(key)) for key in _MARKS)
        return {key: row.mod_revision if row else 0 for key, row in (*policies, *others)}

    async def _local_rules(self, revisions: Mapping[bytes, int]) -> dict[str, _Rules]:
        """Returns the rules for `AREAS` by policy. It reads only the policies that have changed."""
        by_key = {}
        for key in _without(revisions, _MARKS):
            if (known := self._rules.get(key)) is None or known[0] != revisions[key]:
                rules = await self._opened().policies.rules_of(key[len(_POLICIES) :].decode())
                # A local user's policies count only under a `deny`, where no additive rule holds.
                rules = [rule for rule in rules if not rule.is_additive]
                known = revisions[key], [(rule.path, _bits(rule)) for rule in rules if _is_local(rule.path)]
            by_key[key] = known
        self._rules = by_key
        return {key[len(_POLICIES) :].decode(): local for key, (_, local) in by_key.items() if local}

    async def publish(self) -> None:
        """Makes the rows agree with the changes that this node has applied. Raises Sealed."""
        store = self._store
        retry = Retry("too many concurrent changes to policies: try again")
        while retry.attempt():
            revisions = self._revisions()
            unused_marks = _MARKS - self._sources.keys()  # the last copy did not depend on them
            if _without(revisions, unused_marks) == self._sources:
                return
            last = revisions[ROWS]
            marks, derived = await _derive(self._opened(), await self._local_rules(revisions))
            wanted = {ROWS + name.encode(): msgpack.packb(value) for name, value in derived.items()}
            for operations in self._commits(wanted):
                unchanged = compare_mod_revision(ROWS, EQUAL, last)
                result = await store.txn([unchanged], [*operations, put(ROWS, b"")])
                if not result.succeeded:  # another node has published meanwhile
                    await store.barrier()
                    break
                last = result.revision
                await store.committed(last)
            else:  # all parts are committed
                self._sources = _without(revisions, _MARKS - {*marks}) | {ROWS: last}
                return

    def _commits(self, wanted: dict[bytes, bytes]) -> Iterator[list[Operation]]:
        """Yields the changes in parts that fit into a commit. Deletions come last, so no `deny` lapses."""
        stored = {key: row.value for key, row in self._store.range(ROWS + b"\0", prefix_end(ROWS))}
        changed = [key for key in {**wanted, **stored} if wanted.get(key) != stored.get(key)]
        part = list[Operation]()
        size = 0
        for key in changed:
            part.append(put(key, wanted[key]) if key in wanted else delete(key))
            size += len(wanted.get(key, b""))
            if key == changed[-1] or len(part) == limits.TXN_OPS_MAX // 2 or size > limits.MIB // 4:
                yield part
                part = []
                size = 0


def _without(revisions: Mapping[bytes, int], keys: frozenset[bytes]) -> dict[bytes, int]:
    return {key: at for key, at in revisions.items() if key not in keys}


async def _derive(opened: UnsealedCore, rules: dict[str, _Rules]) -> tuple[tuple[bytes, ...], dict[str, Any]]:
    """Returns those of `_MARKS` on which the rows depend, and the content of the rows by name.

    `rules` has the rules for `AREAS` by policy. The rows are in clear, so there are none unless a local user
    can hold a policy that denies. Otherwise they have the held policies, the rules of auth/unix, entities and
    groups that give them, and the values for their templates.
    """
    denying = _denying_policies(rules)
    if not denying:
        return (), {}
    identities = opened.identities
    users = await opened.users.all()
    holders = await _local_holders(identities)
    held = {"default"}.union(*(user.policies for user in users), *(holder.policies for holder in holders))
    if not held & denying:
        return (_USERS, _EDITED), {}

    # The policy root has no rules, but `Acl` recognizes it by its name.
    rules = {name: rules.get(name, []) for name in sorted(held) if name in rules or name == "root"}
    templated = _templated_paths(rules)
    rows: dict[str, Any] = {f"policy/{name}": its_rules for name, its_rules in rules.items()}
    rows |= _user_rows(users, rules, has_templates=bool(templated))
    for holder in holders:
        values = _needed_values(holder, templated, identities.former_names)
        policies = sorted(rules.keys() & holder.policies)
        if policies or values:
            rows[f"holder/{holder.id}"] = policies, values
    depends_on_logins = ".aliases." in templated  # a login can change the metadata of its alias
    return (_USERS, _CHANGED if depends_on_logins else _EDITED), rows


def _denying_policies(rules: Mapping[str, _Rules]) -> set[str]:
    return {name for name, its_rules in rules.items() if any(bits & DENY for _, bits in its_rules)}


def _templated_paths(rules: Mapping[str, _Rules]) -> str:
    """Returns the paths that have templates as one text, which can be searched for a template's name."""
    return " ".join(path for its_rules in rules.values() for path, _ in its_rules if "{{" in path)


async def _local_holders(identities: IdentityRows) -> list[IdentitySubject]:
    """Returns the entities that can be a local user, by an alias or by a chosen name, and all groups."""
    index = identities.index
    chosen = (name for name in index.below("entity-name") if not name.startswith(generated_name(ENTITY, "")))
    entities = sorted({*index.below("account"), *(index.named(ENTITY, name) for name in chosen)})
    ids = [*((ENTITY, id_) for id_ in entities), *((GROUP, id_) for id_ in index.below(GROUP))]
    return [holder for kind, id_ in ids if (holder := await identities.get(kind, id_))]


def _user_rows(
    users: Iterable[UnixUser], rules: Mapping[str, _Rules], *, has_templates: bool
) -> dict[str, Any]:
    rows: dict[str, Any] = {}
    for user in users:
        policies = sorted(rules.keys() & user.policies)
        if policies or has_templates:  # the name of a rule of auth/unix can be a template's value
            account = [user.account] if user.account else []
            rows[f"user/{user.name}"] = user.uid, user.gid, policies, user.hosts, *account
    return rows


def _needed_values(
    holder: IdentitySubject, templated: str, former_names: FormerNames
) -> list[tuple[str, str]]:
    """Returns the templates that occur in `templated`, each with the holder's value.

    If there is any template, it adds which reused names are inherited or withheld (`reused_names.py`).
    """
    offered = template_values(holder).items()
    values = sorted((template, text) for template, text in offered if template in templated)
    if templated:
        values += sorted((template, text) for template, text in offered if template.startswith(INHERITED))
        values += [(template, "") for template in withheld_values(holder, former_names)]
    return values


def _is_local(path: str) -> bool:
    """Whether a rule's path can match a path of `AREAS`."""
    first = path.partition("/")[0]
    is_prefix = first.endswith("*") and any(area.startswith(first[:-1]) for area in AREAS)
    return is_prefix or first in (*AREAS, "+") or "{{" in first


def _bits(rule: AclRule) -> int:
    """Returns a rule's capabilities. One with conditions grants none: local requests have no parameters."""
    return rule.allows & DENY if rule.has_conditions else rule.allows
