"""Checks that this node can run a hook, and prepares the function that delivers its events.

This is done for each attempt, so a change of the host's file or of a secret takes effect at once.
"""

import hashlib
import json
import os
import shlex
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, CallerCredentials
from aspenfs.features.events.core.envelope import GAP, StreamEvent
from aspenfs.features.hooks.core import declaration
from aspenfs.features.hooks.core.allowlist import HostAllowlist
from aspenfs.features.hooks.core.declaration import Exec, Forward, HookDeclaration, Topic, Webhook
from aspenfs.features.hooks.core.delivery import DeliveryOutcome, HookDelivery
from aspenfs.features.hooks.service import host_file, program, webhook
from aspenfs.features.hooks.service.forward import ForwardLink
from aspenfs.features.resources import Resources
from aspenfs.features.secrets.api import is_unversioned
from aspenfs.features.topics.api import KEY_BYTES_MAX, TopicMessage, Topics
from aspenfs.host.loop.periodic import repeat
from aspenfs.outgoing.url import Url, is_proxy, parse_url

Deliver = Callable[[HookDelivery], Awaitable[DeliveryOutcome]]

_THREADS_MAX: Final = 4  # of our own: a disk that hangs must not take those that commits need
_ORDINALS: Final = 1 << 22  # more than a revision has events
_REVISIONS: Final = 1 << 41  # of one producer: with the ordinals, its sequence numbers have 63 bits
_BLOCKED_S: Final = 20.0
_IDENTITY_S: Final = 0.5  # between two checks of a running program's user
_SHOWN_CHARS_MAX: Final = 120


class HookHandlers:
    def __init__(self, resources: Resources, secrets: AccessCore, topics: Topics) -> None:
        self._path = resources.options["hooks"]
        self._secrets = secrets
        self._topics = topics
        self._mountpoint = str(resources.status()["mountpoint"])
        self._threads = trio.CapacityLimiter(_THREADS_MAX)
        self._lookups = trio.CapacityLimiter(_THREADS_MAX)

    @property
    def is_unsealed(self) -> bool:
        return self._secrets.seal.is_open

    async def allowance(self) -> HostAllowlist:
        """Reads the host's allowlist in a thread. Raises NotPermitted if the file is unreadable, unsafe or
        invalid.
        """
        return await self._in_thread(self._threads, self._path, partial(host_file.load, self._path))

    async def prepare(self, hook: HookDeclaration, link: ForwardLink) -> Deliver:
        """Returns the function that delivers an event of `hook`, without running or sending anything.

        Raises NotPermitted, with the reason, if this node cannot run the hook now.
        """
        match handler := hook.handler:
            case Exec(command):
                if (user := (await self.allowance()).user_for(command)) is None:
                    raise errors.NotPermitted(
                        f"{self._path} does not allow {shlex.join(command)[:_SHOWN_CHARS_MAX]}"
                    )
                account = await self._in_thread(
                    self._threads, command[0], partial(program.account_for, command[0], user)
                )
                if self._is_disabled(account):
                    raise errors.NotPermitted(
                        f"the identity of the user {user!r} is disabled: name another user in {self._path}"
                    )
                run = partial(program.run, command, account, hook.timeout_s, self._mountpoint)
                return partial(self._while_enabled, account, run)
            case Webhook():
                return partial(_within, hook.timeout_s, partial(webhook.post, await self._endpoint(handler)))
            case Topic(name):
                self.check_topic(name)
                return partial(_within, hook.timeout_s, partial(self._to_topic, name))
            case Forward(secret):
                link.use(await self._secret(secret))
                # No event keeps a cluster busy for long. One that is silent is frozen, or lacks its quorum.
                return partial(_within, hook.timeout_s, link.send, is_away=True)

    def _is_disabled(self, account: program.Account) -> bool:
        return self._secrets.local.subject(account.entry.pw_uid).identity.person.is_disabled

    async def _while_enabled(
        self, account: program.Account, run: Deliver, delivery: HookDelivery
    ) -> DeliveryOutcome:
        """Runs a program's delivery, and kills it if the identity of its user is disabled meanwhile."""

        async def check() -> None:
            if self._is_disabled(account):
                nursery.cancel_scope.cancel()

        user = account.entry.pw_name
        outcome = DeliveryOutcome(f"killed, since the identity of the user {user!r} was disabled")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(repeat, _IDENTITY_S, check)
            try:
                outcome = await run(delivery)
            except OSError as error:  # the nursery would wrap it in a group
                outcome = DeliveryOutcome(str(error))
            nursery.cancel_scope.cancel()
        return outcome

    async def _endpoint(self, hook: Webhook) -> webhook.WebhookEndpoint:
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
        if proxy and not is_proxy(proxy.url):
            raise errors.NotPermitted(
                f"{hook.proxy}: the proxy must have the form http://USER:PASSWORD@HOST:PORT"
            )
        context = await self._in_thread(
            self._threads, "ca_file", partial(webhook.tls_context, allowance.ca_file, identity)
        )
        sends_secrets = bool(hook.secret_headers or route.is_secret or (proxy and proxy.is_secret))
        return webhook.WebhookEndpoint(
            route, context, keys, headers, proxy, sends_secrets, hook.dead_on, hook.pause_on, hook.text
        )

    async def _route(
        self, given: Url | str, allowance: HostAllowlist, by_proxy: bool = False
    ) -> webhook.WebhookRoute:
        """Resolves a URL to its allowed addresses. If `given` is a string, it is the path of a secret that
        holds the URL.
        """
        try:
            url = given if isinstance(given, Url) else parse_url(await self._secret(given))
        except ValueError as error:
            raise errors.NotPermitted(f"the URL in {given} {error}") from None
        is_secret = isinstance(given, str)
        resolve = partial(webhook.resolve, url, allowance, self._path, is_secret=is_secret, by_proxy=by_proxy)
        shown_name = given if isinstance(given, str) else url.host  # an error must not show a secret's host
        return await self._in_thread(self._lookups, shown_name, resolve)

    def check_topic(self, topic: str) -> None:
        """Raises NotPermitted if the topic does not exist."""
        try:
            self._topics.topic(topic)
        except errors.NotFound:
            raise errors.NotPermitted(f"there is no topic {topic!r}: see `aspen topic create`") from None

    async def publish(self, topic: str, event: StreamEvent, series: str, kind: str, name: str) -> None:
        """Publishes an event to a topic, at most once within `series`.

        `kind` ("hook" or "ticket") and `name` identify the sender.
        """
        headers = {"content-type": b"application/cloudevents+json", f"aspen-{kind}": name.encode()}
        key = event.subject.encode(errors="replace")[:KEY_BYTES_MAX]
        era, revision = divmod(event.revision, _REVISIONS)  # a restore makes revisions that large
        origin = [kind, name, event.source, series, *([era] if era else [])]
        producer = hashlib.sha256(json.dumps(origin).encode()).digest()
        # A gap comes after all events of its revision.
        ordinal = _ORDINALS - 1 if event.type == GAP else event.ordinal
        sequence = revision * _ORDINALS + ordinal
        message = TopicMessage(json.dumps(event.envelope()).encode(), key, headers)
        await self._topics.publish(topic, [message], producer, sequence)

    async def _to_topic(self, topic: str, delivery: HookDelivery) -> DeliveryOutcome:
        await self.publish(topic, delivery.event, delivery.series, "hook", delivery.hook)
        return DeliveryOutcome()

    async def _secret(self, path: str) -> str:
        """Returns the field `value` of a secret, read as the daemon's user and recorded in the audit trail.

        Raises NotPermitted if the secrets are sealed or the value is missing.
        """
        daemon = CallerCredentials(None, os.geteuid(), os.getegid(), os.getpid())
        try:
            if (mounted := await self._secrets.opened().mounts.find(path)) is None:
                raise errors.NotFound(path)
            mount, below = mounted
            is_flat = is_unversioned(mount)
            route = path if is_flat else f"{mount.path.strip('/')}/data/{below}"
            data = (await self._secrets.request(daemon, SecretsOperation.READ, route, {})).data or {}
            fields = data if is_flat else (data.get("data") or {})
            value = fields.get("value")
        except errors.Sealed:
            webhook.forget_identities()
            raise errors.NotPermitted("the secrets are not available: see `aspen secrets status`") from None
        except errors.NotFound, errors.InvalidArgument, errors.NotSupported, errors.AccessDenied:
            value = None
        # A file that an editor has saved may begin with a byte order mark.
        text = value.removeprefix("\ufeff").strip() if isinstance(value, str) else ""
        if not text:
            raise errors.NotPermitted(
                f"the secret has no value: `aspen secrets put {shlex.quote(path)} value=-`"
            )
        return text

    async def _in_thread[T](self, threads: trio.CapacityLimiter, what: str, work: Callable[[], T]) -> T:
        """Runs blocking `work` in a thread. Raises NotPermitted, which names `what`, if it takes too long."""
        with trio.move_on_after(_BLOCKED_S):
            return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=threads)
        raise errors.NotPermitted(f"{what}: no answer in {_BLOCKED_S:g} s")


async def _within(
    timeout_s: float, deliver: Deliver, delivery: HookDelivery, *, is_away: bool = False
) -> DeliveryOutcome:
    """Delivers within a time limit. `is_away` is that of the outcome after a timeout."""
    with trio.move_on_after(timeout_s):
        return await deliver(delivery)
    return DeliveryOutcome(f"no answer within the timeout of {timeout_s:g} s", is_away=is_away)
