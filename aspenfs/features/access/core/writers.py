"""Turns callers into the writers that values record (`state_machine/history/attribution.py`).

A local user is named from the host's accounts and from clear rows, so a sealed node names it too.
"""

from collections.abc import Callable
from typing import Final

from aspenfs.features.access.core.identity.index import IdentityIndex, generated_name
from aspenfs.features.access.core.identity.names import ENTITY, is_generated
from aspenfs.features.access.core.identity.people import CACHE_NS, PEOPLE_KEPT
from aspenfs.features.access.core.request import CallerIdentity
from aspenfs.lru import Lru
from aspenfs.seams import Clock
from aspenfs.state_machine.history.attribution import CURRENT_WRITER, Writer, storable
from aspenfs.state_machine.store import Store

_UNNAMED: Final = "without a name"


def token_writer(identity: CallerIdentity, client: str = "") -> Writer:
    """Returns the writer for a caller that has shown a token."""
    is_inherited = identity.entity == "root" and "root" not in identity.policies  # root made it for somebody
    name = "" if is_inherited else identity.entity
    # A client that `aspen client add` has not made is called after its token, perhaps by the accessor.
    if client.startswith(("token:", "batch:token:")) or (is_inherited and client == "root"):
        client = _UNNAMED
    # A login's token is called METHOD-USER. All those of AppRoles are called approle, which says less.
    has_better_name = is_generated(name) and "-" in identity.display_name
    if has_better_name or (not name and client in ("", _UNNAMED)):
        # The token's maker has chosen its display name, so the writer has both.
        named = Writer(person=identity.display_name, made_by=identity.made_by)
        return named._replace(entity_id=identity.person.id, client=client)
    return Writer(person=name, entity_id=identity.person.id, client=client)


def request_writer(identity: CallerIdentity, uid: int | None, client: str) -> Writer:
    """Returns the writer of a request to an engine. `uid` and `client` are those of its credentials.

    The mount, the sockets and a client's connection have set a writer already, which has the login uid.
    """
    entered = CURRENT_WRITER.get()
    if client:
        return entered if entered and entered.client else token_writer(identity, client)
    if uid is None:
        return token_writer(identity)
    login_uid = entered.login_uid if entered and entered.uid == uid else None
    holder = token_writer(identity) if identity.shown else Writer()
    return holder._replace(uid=uid, login_uid=login_uid)


class WriterNames:
    """Completes writers on this member. `user_name` returns the name of a uid on this host, or ""."""

    def __init__(
        self, store: Store, clock: Clock, host: Callable[[], str], user_name: Callable[[int], str]
    ) -> None:
        self._index = IdentityIndex(store)
        self._clock = clock
        self._host = host
        self._user_name = user_name
        # A cache of `complete`: the time at which an entry expires, and the completed writer.
        self._known: Lru[Writer, tuple[int, Writer]] = Lru(PEOPLE_KEPT)

    def complete(self, writer: Writer) -> Writer:
        now_ns = self._clock.monotonic_ns()
        known = self._known.get(writer)
        if known is None or known[0] <= now_ns:
            named = self._with_accounts(writer)._replace(host=self._host())
            safe = Writer._make(storable(field) if isinstance(field, str) else field for field in named)
            known = self._known.keep(writer, (now_ns + CACHE_NS, safe))
        return known[1]

    def _with_accounts(self, writer: Writer) -> Writer:
        uid = writer.uid
        if uid is None or writer.client:  # a client's uids mean nothing on this host
            return writer
        name = self._user_name(uid)
        writer = writer._replace(account=name)
        if (login_uid := writer.login_uid) is not None:
            writer = writer._replace(login=self._user_name(login_uid))
            if uid == 0:  # the person is the one behind sudo
                uid = login_uid
                name = writer.login
        return writer if writer.person else self._with_person(writer, uid, name)

    def _with_person(self, writer: Writer, uid: int, account: str) -> Writer:
        entity = self._index.of_account(uid, account)
        is_linked = entity and self._index.account_of(entity)  # and not a mere namesake
        if not is_linked:
            return writer
        name = self._index.name_of(entity)
        is_chosen = name != generated_name(ENTITY, entity)
        return writer._replace(person=name if is_chosen else "", entity_id=entity)
