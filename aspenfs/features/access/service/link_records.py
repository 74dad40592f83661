"""Records the uids of links and the gids of their groups once the members agree, and reports differences.

`unix/unix_ids.py` says what the records are for. Every unsealed member looks at its own accounts. It asks
the others only about numbers without a record, and never replaces one: `aspen identity link` does that.
"""

import shlex
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import trio

from aspenfs import errors
from aspenfs.features.access.core.identity.people import PEOPLE_KEPT
from aspenfs.features.access.core.identity.rows import IdentityEdit, IdentityRows
from aspenfs.features.access.core.identity.unix.unix_ids import AWAITED, GROUPS_AT_ONCE, HostIds, UnixIds
from aspenfs.features.access.core.logins.account_names import AccountName
from aspenfs.features.access.core.router import AccessCore
from aspenfs.lru import Lru
from aspenfs.monitoring import conditions

LOOK_S: Final = 2
_AGAIN_NS: Final = 60 * 10**9  # after which the host's accounts are compared again
_NOTICE_S: Final = 2.5  # a client's admission waits this long for its records, and then goes on without them
_WARNINGS_MAX: Final = 20


class _Link(NamedTuple):
    entity: str
    linked: str  # the name or uid in its alias
    ids: HostIds | None  # None if this host lacks the account


class LinkRecords:
    """Keeps in `warnings` the linked accounts and groups that this host numbers otherwise."""

    def __init__(self) -> None:
        self._compared: object = None  # the revision and the period of _AGAIN_NS that `warnings` are for
        # Maps an entity to the link that `notice` has last seen, with this host's numbers.
        self._noticed: Lru[str, _Link] = Lru(PEOPLE_KEPT)
        self.warnings: list[conditions.Finding] = []

    async def look(self, core: AccessCore) -> None:
        """Compares all links again if an identity has changed, or a minute has passed."""
        if not core.seal.is_open:
            self._compared = None
            self.warnings = []
            return
        with suppress(errors.Sealed, errors.Corrupt, errors.Diverged, errors.NoQuorum):  # the status has them
            rows = core.opened().identities
            state = rows.index.revision, core.clock.monotonic_ns() // _AGAIN_NS
            if state == self._compared:
                return
            self._compared = state
            links = await _all_links(core)
            disputes = await _record_agreed(core, links)
            # Maps each cause to its first finding, since many accounts can have one group.
            findings: dict[str, conditions.Finding] = {}
            for link in links:
                for cause, advice in _differences(core, link, disputes):
                    finding = conditions.ACCOUNT_MISMATCH(cause, advice, subject=conditions.HOST)
                    findings.setdefault(cause, finding)
                await trio.lowlevel.checkpoint()
            self.warnings = list(findings.values())[:_WARNINGS_MAX]

    async def notice(self, core: AccessCore, entity: str, linked: str, ids: HostIds | None) -> None:
        """Records the numbers of a link that a mount is about to use, if they are new on this host.

        So a new group counts at once, and the status does not wait for the end of the minute.
        """
        link = _Link(entity, linked, ids)
        if self._noticed.get(entity) == link:
            return
        # A full disk must not keep people from mounting. `look` repeats what fails here.
        with trio.move_on_after(_NOTICE_S), suppress(errors.AspenError):
            await _record_agreed(core, [link])
        self._noticed.keep(entity, link)
        self._compared = None


_OF_CORE: Final[WeakKeyDictionary[AccessCore, LinkRecords]] = WeakKeyDictionary()


def of_core(core: AccessCore) -> LinkRecords:
    """Returns the one instance that a node's monitor, its background task and its client mounts share."""
    if core not in _OF_CORE:
        _OF_CORE[core] = LinkRecords()
    return _OF_CORE[core]


async def may_exist_elsewhere(core: AccessCore, entity: str) -> bool:
    """Whether another member has the account of an entity's link, or has not answered."""
    rows = core.opened().identities
    linked = rows.index.account_of(entity)
    recorded = rows.unix_ids.recorded_user(linked)
    if recorded == AWAITED:
        recorded = None
    wanted = recorded or AccountName(False, linked, int(linked) if linked.isdecimal() else 0)
    for host, answers in (await core.node.ask_members([wanted])).items():
        if host == core.host():
            continue
        if not answers:
            return True
        name, uid = answers[0]
        if recorded is not None:
            has_account = uid == recorded.number
        else:
            has_account = bool(name) if linked.isdecimal() else uid is not None
        if has_account:
            return True
    return False


async def _all_links(core: AccessCore) -> list[_Link]:
    rows = core.opened().identities
    accounts = {}
    for entity in rows.index.below("account"):
        if not rows.index.is_disabled(entity):  # the account of somebody who has left may be gone
            accounts[entity] = rows.index.account_of(entity)
        await trio.lowlevel.checkpoint()

    def look_up() -> list[_Link]:
        return [_Link(entity, linked, rows.unix_ids.on_host(linked)) for entity, linked in accounts.items()]

    return await trio.to_thread.run_sync(look_up) if accounts else []


def _unrecorded(unix_ids: UnixIds, link: _Link) -> list[AccountName]:
    """Returns the user and the groups of this host's account that have no record."""
    if link.ids is None:
        return []
    names = [group for group in link.ids.groups if unix_ids.recorded_group(group.name) is None]
    if unix_ids.recorded_user(link.linked) in (None, AWAITED):
        names.append(link.ids.user)
    return names


async def _record_agreed(core: AccessCore, links: Sequence[_Link]) -> dict[AccountName, str]:
    """Records the numbers that no member contradicts. Returns the others, with the contradiction in words.

    A link without any record works meanwhile, so it waits until all members have answered. A group and an
    awaited account count only once they are recorded, so for them the answers of a majority are enough.
    """
    rows = core.opened().identities
    names = sorted({name for link in links for name in _unrecorded(rows.unix_ids, link)})
    if not names:
        return {}
    by_host = await core.node.ask_members(names)
    answered = {host: answers for host, answers in sorted(by_host.items()) if answers}
    disputes = {}
    for place, name in enumerate(names):
        mismatches = {host: name.mismatch(answers[place]) for host, answers in answered.items()}
        if text := "; ".join(f"on {host}, {mismatch}" for host, mismatch in mismatches.items() if mismatch):
            disputes[name] = text
    if 2 * len(answered) <= len(by_host):
        return disputes
    agreed = {name for name in names if name not in disputes}
    await core.seal.prepare()
    # The groups come first, or a link that gets its record would lack them for a moment.
    for groups in batched(sorted(name for name in agreed if name.is_group), GROUPS_AT_ONCE, strict=False):
        await rows.change(partial(_record_groups, rows.unix_ids, groups))
    have_all_answered = len(answered) == len(by_host)
    for link in links:
        is_due = have_all_answered or rows.unix_ids.recorded_user(link.linked) == AWAITED
        if is_due and link.ids is not None and link.ids.user in agreed:
            await rows.change(partial(_record_user, rows, link, link.ids.user))
    return disputes


async def _record_groups(unix_ids: UnixIds, groups: Sequence[AccountName], draft: IdentityEdit) -> None:
    for group in groups:
        if unix_ids.recorded_group(group.name) is None:  # or another member was faster
            draft.record_group(group)


async def _record_user(rows: IdentityRows, link: _Link, user: AccountName, draft: IdentityEdit) -> None:
    # The link may have been removed or repeated while the members were asked.
    is_linked = rows.index.account_of(link.entity) == link.linked
    if is_linked and rows.unix_ids.recorded_user(link.linked) in (None, AWAITED):
        draft.record_user(link.linked, user)


def _differences(core: AccessCore, link: _Link, disputes: dict[AccountName, str]) -> list[tuple[str, str]]:
    """Returns a cause and an advice for the account of a link and each of its groups, if they differ."""
    rows = core.opened().identities
    person = rows.index.name_of(link.entity)
    command = shlex.join(["aspen", "identity", "link", person, f"unix:{link.linked}"])
    advice = (
        f"give it the same number on all members; to record another number, run `{command}` on a member "
        "that has it"
    )
    recorded = rows.unix_ids.recorded_user(link.linked)
    ids = link.ids
    causes = []
    if recorded is not None and recorded != AWAITED:
        if ids is None or ids.user != recorded:
            found = "lacks that account" if ids is None else f"has {ids.user.name} with uid {ids.user.number}"
            causes.append(
                f"{person} is linked to {recorded.name} with uid {recorded.number}, but this host {found}, "
                f"so it serves no mount by the login of {person}"
            )
    elif ids is not None and ids.user in disputes:
        effect = "acts as another account on some members" if recorded is None else "cannot mount by login"
        causes.append(
            f"{person} is linked to {ids.user.name}, which has uid {ids.user.number} on this host, but "
            f"{disputes[ids.user]}, so {person} {effect}"
        )
    for group in ids.groups if ids else ():
        here = f"the group {group.name} has gid {group.number} on this host"
        recorded_group = rows.unix_ids.recorded_group(group.name)
        if recorded_group is not None and recorded_group != group:
            causes.append(f"{here}, but {recorded_group.number} is recorded, so mounts by login lack it here")
        elif recorded_group is None and group in disputes:
            causes.append(f"{here}, but {disputes[group]}, so no gid is recorded for mounts by login")
    return [(cause, advice) for cause in causes]
