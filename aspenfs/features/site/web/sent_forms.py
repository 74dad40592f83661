"""Lets a form take effect once, however often it is sent.

Each page puts a random id into its forms. Two requests with the same address, id and fields are one form that
was sent twice, by a double click or a reload. The second waits for the first, and gets its answer.

An answer can have a link or a token, so it stays only in this daemon's memory, for minutes or until a
sign-out. The browser therefore also gets a cookie with the digests of its last forms that took effect. By
that, any member recognises a reload at any time, though it cannot repeat the answer. Only two requests that
reach two members at once both take effect, which a proxy prevents by keeping a client on one member.
"""

import hashlib
import re
import secrets
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import trio
from starlette.responses import Response

from aspenfs.limits import MIB
from aspenfs.lru import Lru

PAGE_ID: Final = "page_id"  # the hidden field
KEEP_S: Final = 300  # an answer, which is dropped at most _SWEEP_S later
ANSWERS_BYTES_MAX: Final = 32 * MIB
ANSWER_BYTES_MAX: Final = MIB  # so that a few pages with a long diff do not evict all other answers
_SWEEP_S: Final = 30
_COOKIE_DIGESTS: Final = 16
_POST_FORM: Final = re.compile(rb'<form [^>]*method="post"[^>]*>')  # a user's text has no unescaped <form


class SentForm(NamedTuple):
    """A form that has taken effect. `token` is that of its session, or None if the form needs no session.

    `response` is None if it was too large to keep.
    """

    token: str | None
    response: Response | None
    kept_until_s: float


class SentForms:
    """The forms that have lately taken effect through this daemon, by their `form_digest`."""

    def __init__(self) -> None:
        self._sent: Lru[str, SentForm] = Lru.of_bytes(ANSWERS_BYTES_MAX)
        # By digest: the lock of a form, while any request holds it or waits for it.
        self._locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._is_sweeping = False

    def lock(self, digest: str) -> trio.Lock:
        """Returns the lock that a request holds from `find` until `keep`."""
        return self._locks.setdefault(digest, trio.Lock())

    def find(self, digest: str) -> SentForm | None:
        return self._sent.get(digest)

    def keep(self, digest: str, token: str | None, response: Response) -> None:
        size = len(response.body) + sum(len(value) for _, value in response.raw_headers)
        kept_until_s = trio.current_time() + KEEP_S
        if size <= ANSWER_BYTES_MAX:
            self._sent.keep(digest, SentForm(token, response, kept_until_s), size)
        else:
            self._sent.keep(digest, SentForm(token, None, kept_until_s))
        if not self._is_sweeping:
            self._is_sweeping = True
            trio.lowlevel.spawn_system_task(self._sweep)

    def forget(self, digests: list[str]) -> None:
        for digest in digests:
            self._sent.drop(digest)

    async def _sweep(self) -> None:
        """Drops answers in time even if no other request comes, since they may hold a token."""
        while self._sent:
            await trio.sleep(_SWEEP_S)
            self._drop_expired()
        self._is_sweeping = False

    def _drop_expired(self) -> None:
        for digest, sent in self._sent.items():
            if sent.kept_until_s <= trio.current_time():
                self._sent.drop(digest)


def with_page_id(page: bytes) -> bytes:
    """Adds a new id to each POST form of a rendered page, so that no template can forget it."""
    field = f'<input type="hidden" name="{PAGE_ID}" value="{secrets.token_hex(16)}">'.encode()
    return _POST_FORM.sub(lambda tag: tag[0] + field, page)


def form_digest(address: str, body: bytes) -> str:
    """Returns the digest of a form. It reveals no password, since the body also has the page's random id."""
    return hashlib.sha256(address.encode() + b" " + body).hexdigest()[:32]


def digests_in(cookie: str) -> list[str]:
    return re.findall(r"[0-9a-f]{32}", cookie)


def cookie_with(digest: str, cookie: str) -> str:
    """Returns the cookie of sent forms with one more digest, and without the oldest if it is full."""
    return ".".join([digest, *digests_in(cookie)][:_COOKIE_DIGESTS])
