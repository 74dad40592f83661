"""Chooses the audit records that are acts of administration."""

import re
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from aspenfs.features.access.core.audit.sentences import NameOf, Record, is_view
from aspenfs.features.access.core.audit.steps import joined_acts, words_of

# The paths of Vault's API that set rights, logins, engines and the seal. Logins and tokens' own use do not.
_SETTINGS: Final = re.compile(
    r"sys/(auth|audit|mounts|remount|policy|policies|init|seal|unseal|rotate|rekey|(leases/)?revoke[^/]*)(/.*)?"
    r"|identity/(?!lookup/).+"
    r"|auth/(unix/.+|token/revoke(-accessor|-orphan)?)"
    r"|auth/.+/(config|second-factor|invitation/accept|(roles?|users|certs|crls)/[^/]+(/policies|/password)?)"
)
# Pushes and searches have the names of acts in their records, but administer nothing.
_OF_DAILY_USE: Final = ("git.", "lfs.", "pijul.", "audit.search")


class ListedAct(NamedTuple):
    """An act with its last record, and its words."""

    record: Record
    summary: str


def is_relevant(record: Record) -> bool:
    """Whether `acts_in` needs this record of a request that has succeeded."""
    if record.get("details", {}).get("dry_run") is True:
        return False
    if act := record.get("act"):
        return not act.startswith(_OF_DAILY_USE)
    return _SETTINGS.fullmatch(record["path"]) is not None


def acts_in(records: Iterable[Record], name_of: NameOf, *, is_unfolded: bool) -> Iterator[ListedAct]:
    """Yields the acts in no particular order. If `is_unfolded`, each request is one, and has no summary."""
    for act in joined_acts(records, name_of):
        if is_unfolded:
            yield from (ListedAct(step, "") for step in act.records if not is_view(step))
            continue
        changes = [record for record in act.reported if not is_view(record)]  # without previews
        # Scripts select lines by `action`, so an id that the caller has chosen must not join two named acts.
        yield from (ListedAct(record, words_of([record], name_of)) for record in changes if record.get("act"))
        if requests := [record for record in changes if not record.get("act")]:
            yield ListedAct(requests[-1], words_of(requests, name_of))
