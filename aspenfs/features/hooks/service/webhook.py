"""The webhook handler: delivers an event as one signed POST, with the headers of Standard Webhooks.

A name is resolved once for an attempt, and the connection goes to a numeric address that was checked. A proxy
is given that address too, unless the host's file allows the name. Redirects are not followed, so nothing else
is ever connected to. Outcomes are stored in clear, so they contain nothing that comes from a secret.
"""

import base64
import binascii
import functools
import hashlib
import hmac
import re
import socket
import ssl
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.hooks.core.allowlist import HostAllowlist
from aspenfs.features.hooks.core.chat_line import ChatLine
from aspenfs.features.hooks.core.declaration import DEAD_ON
from aspenfs.features.hooks.core.delivery import OUTPUT_BYTES_MAX, DeliveryOutcome, HookDelivery
from aspenfs.features.hooks.service import forward, host_file
from aspenfs.outgoing.daemon_client import Response, Route, request
from aspenfs.outgoing.retry_after import retry_after_s
from aspenfs.outgoing.tls import client_context
from aspenfs.outgoing.url import Url

_KEY_PREFIX: Final = "whsec_"
_BODY_S: Final = 2.0  # for the text of a refusal
_CONTEXTS_MAX: Final = 16  # each holds the host's CAs, about 1 MB
_AWAY: Final = (429, 502, 503, 504)  # the receiver is overloaded, or its proxy cannot reach it
_HIDDEN: Final = "the secret URL"


@dataclass(frozen=True, slots=True, repr=False)
class WebhookRoute(Route):
    """A URL and those of its addresses that the allowlist permits. With `is_secret`, its host must not appear
    in messages.
    """

    is_secret: bool = False

    def hide(self, text: str) -> str:
        return _without_host(text, self.url) if self.is_secret else text


@dataclass(frozen=True, slots=True, repr=False)
class WebhookEndpoint:
    """A webhook with its secrets read and its names resolved."""

    route: WebhookRoute
    context: ssl.SSLContext
    keys: Sequence[bytes]
    headers: Mapping[str, str] = field(default_factory=dict)
    proxy: WebhookRoute | None = None
    sends_secrets: bool = False  # then an answer is not kept, because it may quote the request
    dead_on: Sequence[int] = DEAD_ON
    pause_on: Sequence[int] = ()
    text: ChatLine | None = None


def signing_key(secret: str) -> bytes:
    """Returns the HMAC key in a secret: decoded from base64 after `whsec_`, else the text itself. Raises
    NotPermitted for bad base64.
    """
    if not secret.startswith(_KEY_PREFIX):
        return secret.encode()
    try:
        return base64.b64decode(secret.removeprefix(_KEY_PREFIX).encode(), validate=True)
    except binascii.Error:
        raise errors.NotPermitted(
            f"a key that begins with {_KEY_PREFIX} must be valid base64 after that prefix"
        ) from None


def signature(key: bytes, identity: str, time_s: int, body: bytes) -> str:
    signed = f"{identity}.{time_s}.".encode() + body
    return "v1," + base64.b64encode(hmac.digest(key, signed, "sha256")).decode()


def tls_context(ca_file: str, identity: str = "") -> ssl.SSLContext:
    """Returns a TLS context that trusts the host's CAs and those in `ca_file`. Blocks.

    `identity` is an optional client certificate and key in PEM. Raises NotPermitted if either input cannot be
    loaded.
    """
    try:
        return _context(host_file.read(ca_file) if ca_file else "", identity)
    except (OSError, errors.InvalidArgument) as error:
        raise errors.NotPermitted(f"ca_file {ca_file}: {error}") from None


def forget_identities() -> None:
    """Drops the cached TLS contexts, and with them the clients' private keys. It is called when the secrets
    are sealed.
    """
    _context.cache_clear()


@functools.lru_cache(_CONTEXTS_MAX)
def _context(pem: str, identity: str) -> ssl.SSLContext:
    context = client_context()
    if pem:
        context.load_verify_locations(cadata=pem.encode("ascii", "replace").decode())
    if identity:
        try:
            forward.load_identity(context, identity.encode())
        except ssl.SSLError:
            raise errors.NotPermitted(
                "certificate_secret: its value must be a certificate and its key in PEM, without a password"
            ) from None
    return context


def resolve(
    url: Url, allowance: HostAllowlist, path: str, *, is_secret: bool, by_proxy: bool = False
) -> WebhookRoute:
    """Resolves a URL to the addresses that the allowlist permits. Blocks.

    Raises NotPermitted if there are none; the message names `path`, the host's file.
    """
    shown = _HIDDEN if is_secret else url.host
    is_named = allowance.names(url.host, url.port)
    if not url.has_tls and not is_named:
        raise errors.NotPermitted(f"{shown} is reached without TLS, and is not in webhook.allow of {path}")
    if by_proxy and is_named:  # the proxy resolves it
        return WebhookRoute(url, [url.host], is_secret)
    try:
        address_infos = socket.getaddrinfo(url.host.encode(), url.port, type=socket.SOCK_STREAM)
    except OSError as error:
        advice = f"; the proxy resolves only the names in webhook.allow of {path}" if by_proxy else ""
        raise errors.NotPermitted(f"{shown}: {error.strerror}{advice}") from None
    numeric = [str(info[4][0]) for info in address_infos]
    if allowed := [ip for ip in numeric if allowance.may_connect(url.host, url.port, ip)]:
        return WebhookRoute(url, allowed, is_secret)
    raise errors.NotPermitted(f"{shown} has no public address, and is not in webhook.allow of {path}")


async def post(endpoint: WebhookEndpoint, delivery: HookDelivery) -> DeliveryOutcome:
    """Sends one event to a webhook, and returns the outcome of that attempt."""
    route = endpoint.route
    proxy = endpoint.proxy
    answer = None
    body = endpoint.text.body(delivery.event) if endpoint.text else delivery.body
    try:
        async with request(
            route, proxy, endpoint.context, _headers(endpoint, delivery, body), body
        ) as answer:
            if answer.status >= 400:
                with trio.move_on_after(_BODY_S):
                    await answer.read(OUTPUT_BYTES_MAX)
    except errors.PeerUnreachable as error:
        if answer is None:  # else only the text of a refusal is cut off
            cause = route.hide(str(error))
            return DeliveryOutcome((proxy or route).hide(cause), is_away=True)
    outcome = _outcome(endpoint, answer)
    return replace(outcome, output=b"") if endpoint.sends_secrets else outcome


def _without_host(text: str, url: Url) -> str:
    """Replaces the host of a secret URL in `text`, because a host name can itself be the token."""
    return re.sub(rf"(?<![\w.-]){re.escape(url.host.rstrip('.'))}\.?(?![\w-])", _HIDDEN, text)


def _headers(endpoint: WebhookEndpoint, delivery: HookDelivery, body: bytes) -> dict[str, str]:
    identity = f"msg_{hashlib.sha256(delivery.identity.encode()).hexdigest()[:32]}"
    now_s = int(time.time())
    signatures = " ".join(signature(key, identity, now_s, body) for key in endpoint.keys)
    return {
        "content-type": "application/json" if endpoint.text else "application/cloudevents+json",
        "webhook-id": identity,
        "webhook-timestamp": str(now_s),
        **({"webhook-signature": signatures} if signatures else {}),
        **endpoint.headers,
    }


def _outcome(endpoint: WebhookEndpoint, answer: Response) -> DeliveryOutcome:
    status = answer.status
    headers = answer.headers
    if status < 300:
        return DeliveryOutcome()
    refusal = DeliveryOutcome(
        f"HTTP {status}",
        is_final=status in endpoint.dead_on,
        pauses=status in endpoint.pause_on,
        is_away=status in _AWAY,
    )
    if status < 400:
        error = f"{refusal.error}: redirects are not followed, change the url"
        return replace(refusal, error=error, output=headers.get("location", "").encode("latin-1"))
    asked_s = retry_after_s(headers.get("retry-after", ""), time.time())
    return replace(refusal, output=bytes(answer.body[:OUTPUT_BYTES_MAX]), retry_after_s=asked_s)
