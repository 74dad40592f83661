"""The ids that the audit records of one act share. Commands and the daemon both use this module.

An *act* is what a person does at once, such as one command or one form. A command sends its id with each
request, so any caller can choose it. A *call* is a part of an act that the daemon carries out under one name,
such as `identity.invite`. Only the daemon chooses that id. `features/access/core/audit/steps.py` makes rows
of them.

The ids are only counted here, since pure code begins calls too. `public_act_ids.py` makes them unique.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from itertools import count
from typing import Final, NamedTuple
lazy import hashlib

HEADER: Final = "x-aspen-act"
_ID_BYTES: Final = 8
_NUMBERS: Final = count(1)


class ActIds(NamedTuple):
    act: str = ""
    call: str = ""


NO_IDS: Final = ActIds()
ACT_IDS: Final[ContextVar[ActIds]] = ContextVar("act_ids", default=NO_IDS)  # of the running code


@contextmanager
def _with_ids(ids: ActIds) -> Iterator[None]:
    former = ACT_IDS.set(ids)
    try:
        yield
    finally:
        ACT_IDS.reset(former)


def _new_id() -> str:
    return str(next(_NUMBERS))


def derived_id(source: str, text: str) -> str:
    """Returns the id for a text of any length. No text from another `source` gives the same one."""
    return hashlib.sha256(f"{source} {text}".encode(errors="replace")).digest()[:_ID_BYTES].hex()


@contextmanager
def one_act() -> Iterator[None]:
    """Makes the enclosed requests one act, unless they are part of one. It can also decorate a command."""
    ids = ACT_IDS.get()
    with _with_ids(ids._replace(act=ids.act or _new_id())):
        yield


def one_call() -> AbstractContextManager[None]:
    """Marks the enclosed requests as the daemon's own steps for the one named act that it records there."""
    call = _new_id()
    return _with_ids(ActIds(ACT_IDS.get().act or call, call))


def as_sent(sent: object) -> AbstractContextManager[None]:
    """Serves a request as a part of the act whose id it has sent, if any."""
    if not sent or not isinstance(sent, str):
        return nullcontext()
    return _with_ids(ActIds(derived_id("caller", sent)))
