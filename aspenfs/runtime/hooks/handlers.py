"""Whether this node can run a hook, and the function that delivers its events.

It is decided anew for each attempt, so a change of the host's file or of a secret counts at once.
"""

import hashlib
import json
import os
import shlex
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeVar

import trio

from aspenfs import errors
from aspenfs.events.hooks import declaration
from aspenfs.events.hooks.allowance import Allowance
from aspenfs.events.hooks.declaration import Exec, Forward, Hook, Topic, Url, Webhook
from aspenfs.events.hooks.recording import Delivery, Outcome
from aspenfs.events.stream.envelope import GAP, Event
from aspenfs.events.topics.model import KEY_BYTES_MAX, Message
from aspenfs.events.topics.service import Topics
from aspenfs.runtime.hooks import host_file, program, webhook
from aspenfs.runtime.hooks.forward import Link
from aspenfs.secrets.core import Core, Credentials
from aspenfs.secrets.kv.mounting import is_unversioned
from aspenfs.secrets.request import Operation
from aspenfs.views import Resources

T = TypeVar("T")
Deliver = Callable[[Delivery], Awaitable[Outcome]]

_THREADS_MAX: Final = 4  # of our own: a disk that hangs must not take those that commits need
_ORDINALS: Final = 1 << 22  # more than a revision has events
_REVISIONS: Final = 1 << 41  # of one producer: with the ordinals, its sequence numbers have 63 bits
_BLOCKED_S: Final = 20.0
_SHOWN_CHARS_MAX: Final = 120


class Handlers:
    def __init__(self, resources: Resources, secrets: Core, topics: Topics) -> None:
        self._path, self._secrets, self._topics = resources.hooks_file, secrets, topics
        self._mountpoint = str(resources.status()["mountpoint"])
        self._threads, self._lookups = trio.CapacityLimiter(_THREADS_MAX), trio.CapacityLimiter(_THREADS_MAX)

    @property
    def is_unsealed(self) -> bool:
        return self._secrets.seal.is_open

    async def allowance(self) -> Allowance:
        """NotPermitted."""
        return await self._beside(self._threads, self._path, partial(host_file.load, self._path))

    async def prepare(self, hook: Hook, link: Link) -> Deliver:
        """NotPermitted says why this node cannot run the hook now. Nothing is run or sent."""
        match handler := hook.handler:
            case Exec(command):
                if (user := (await self.allowance()).user_for(command)) is None:
                    raise errors.NotPermitted(
                        f"{self._path} does not allow {shlex.join(command)[:_SHOWN_CHARS_MAX]}"
                    )
                account = await self._beside(
                    self._threads, command[0], partial(program.account_for, command[0], user)
                )
                return partial(program.run, command, account, hook.timeout_s, self._mountpoint)
            case Webhook():
                return partial(_within, hook.timeout_s, partial(webhook.post, await self._endpoint(handler)))
            case Topic(name):
                self.check_topic(name)
                return partial(_within, hook.timeout_s, partial(self._to_topic, name))
            case Forward(secret):
                link.use(await self._secret(secret))
                return partial(_within, hook.timeout_s, link.send)

    async def _endpoint(self, hook: Webhook) -> webhook.Endpoint:
        keys = [webhook.signing_key(await self._secret(path)) for path in hook.secrets]
        headers = dict(hook.headers)
        for name, path in hook.secret_headers.items():
            headers[name] = await self._secret(path)
            if not declaration.is_header_value(headers[name]):
                raise errors.NotPermitted(f"{path}: the value of a header must be one line of ASCII")
        identity = await self._secret(hook.certificate_secret) if hook.certificate_secret else ""
        allowance = await self.allowance()
        route = await self._route(hook.url, allowance, by_proxy=bool(hook.proxy))
        if identity and not route.url.has_tls:
            raise errors.NotPermitted("certificate_secret needs a URL with https://")
        proxy = await self._route(hook.proxy, allowance) if hook.proxy else None
        if proxy and not declaration.is_proxy(proxy.url):
            raise errors.NotPermitted(f"{hook.proxy}: a proxy is http://USER:PASSWORD@HOST:PORT")
        context = await self._beside(
            self._threads, "ca_file", partial(webhook.trusting, allowance.ca_file, identity)
        )
        sends_secrets = bool(hook.secret_headers or route.is_secret or (proxy and proxy.is_secret))
        return webhook.Endpoint(
            route, context, keys, headers, proxy, sends_secrets, hook.dead_on, hook.pause_on
        )

    async def _route(self, given: Url | str, allowance: Allowance, by_proxy: bool = False) -> webhook.Route:
        """Takes a URL, or the path of a secret with one."""
        try:
            url = given if isinstance(given, Url) else declaration.parse_url(await self._secret(given))
        except ValueError as error:
            raise errors.NotPermitted(f"the URL in {given} {error}") from None
        is_secret = isinstance(given, str)
        resolve = partial(webhook.resolve, url, allowance, self._path, is_secret=is_secret, by_proxy=by_proxy)
        return await self._beside(self._lookups, given if isinstance(given, str) else url.host, resolve)

    def check_topic(self, topic: str) -> None:
        """NotPermitted."""
        try:
            self._topics.topic(topic)
        except errors.NotFound:
            raise errors.NotPermitted(f"there is no topic {topic!r}: see `aspen topic create`") from None

    async def publish(self, topic: str, event: Event, series: str, kind: str, name: str) -> None:
        """Once for each event of a series. It comes from the hook or ticket (`kind`) of that `name`."""
        headers = {"content-type": b"application/cloudevents+json", f"aspen-{kind}": name.encode()}
        key = event.subject.encode(errors="replace")[:KEY_BYTES_MAX]
        era, revision = divmod(event.revision, _REVISIONS)  # a restore makes revisions that large
        origin = [kind, name, event.source, series, *([era] if era else [])]
        producer = hashlib.sha256(json.dumps(origin).encode()).digest()
        # A gap comes after all events of its revision.
        sequence = revision * _ORDINALS + (_ORDINALS - 1 if event.type == GAP else event.ordinal)
        await self._topics.publish(
            topic, [Message(json.dumps(event.envelope()).encode(), key, headers)], producer, sequence
        )

    async def _to_topic(self, topic: str, delivery: Delivery) -> Outcome:
        await self.publish(topic, delivery.event, delivery.series, "hook", delivery.hook)
        return Outcome()

    async def _secret(self, path: str) -> str:
        """Its field `value`, read as the daemon's user; the audit trail records it."""
        daemon = Credentials(None, os.geteuid(), os.getegid(), os.getpid())
        try:
            if (found := await self._secrets.opened().mounts.find(path)) is None:
                raise errors.NotFound(path)
            mount, below = found
            is_flat = is_unversioned(mount)
            route = path if is_flat else f"{mount.path.strip('/')}/data/{below}"
            data = (await self._secrets.request(daemon, Operation.READ, route, {})).data or {}
            value = (data if is_flat else data.get("data") or {}).get("value")
        except errors.Sealed:
            webhook.forget_identities()
            raise errors.NotPermitted("the secrets are not open: see `aspen secrets status`") from None
        except (errors.NotFound, errors.InvalidArgument, errors.NotSupported, errors.AccessDenied):
            value = None
        if not isinstance(value, str) or not (value := value.removeprefix("\ufeff").strip()):
            raise errors.NotPermitted(f"the secret has no value: `aspen secrets put {path} value=-`")
        return value

    async def _beside(self, threads: trio.CapacityLimiter, what: str, work: Callable[[], T]) -> T:
        with trio.move_on_after(_BLOCKED_S):
            return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=threads)
        raise errors.NotPermitted(f"{what}: no answer in {_BLOCKED_S:g} s")


async def _within(timeout_s: float, deliver: Deliver, delivery: Delivery) -> Outcome:
    with trio.move_on_after(timeout_s):
        return await deliver(delivery)
    return Outcome(f"no answer within the timeout of {timeout_s:g} s")
