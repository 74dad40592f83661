"""Schedules the hooks on one node.

A task for each hook competes for its ownership, and runs it while this node owns it.
"""

import logging
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.features.events.core import journal_reader, maintenance
from aspenfs.features.hooks.core import rows
from aspenfs.features.hooks.core.declaration import HookDeclaration
from aspenfs.features.hooks.core.delivery import DeliveryRecorder, one_line
from aspenfs.features.hooks.core.registry import HookRegistry
from aspenfs.features.hooks.service.forward import ForwardLink
from aspenfs.features.hooks.service.forward_receiver import ForwardReceiver
from aspenfs.features.hooks.service.handlers import HookHandlers
from aspenfs.features.hooks.service.ownership import HookOwnership
from aspenfs.features.hooks.service.worker import HookWorker
from aspenfs.features.resources import Resources
from aspenfs.host.loop import recurring
from aspenfs.monitoring import conditions

log = logging.getLogger(__name__)

_TICK_S: Final = 0.2
_AGAIN_S: Final = 2.0  # a node that cannot run a vacant hook checks again
_EAGER_S = 120.0  # after this time it checks less often: each read of a secret is audited
_SELDOM_S = 15.0
_STANDBY_S: Final = 300.0  # a node that could take a hook over checks that again
_RECEIVER_S: Final = 1.0


class HookScheduler:
    def __init__(self, resources: Resources, registry: HookRegistry, handlers: HookHandlers) -> None:
        self.registry = registry
        self.handlers = handlers
        self.forward_receiver = ForwardReceiver(resources, handlers, registry.stream.source)
        self._resources = resources
        self._store = resources.store
        self._ownership = HookOwnership(resources.store)
        # All of these are by a hook's name.
        self._tasks: dict[str, trio.CancelScope] = {}  # of `_attend`, for each declared hook
        self._working: dict[str, tuple[int, trio.CancelScope]] = {}  # of `_work`, with the owner's token
        self._workers: dict[str, HookWorker] = {}
        self._refusals: dict[str, str] = {}  # why this node cannot run it
        self._checked: dict[str, tuple[object, float]] = {}  # the basis and time of `_stand_by`'s last check

    async def run(self) -> None:
        """Runs the hooks' tasks, the heartbeat and the forward receiver, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recurring.HOOK_SCHEDULING.repeat, _TICK_S, partial(self._follow, nursery))
            nursery.start_soon(recurring.HOOK_SCHEDULING.repeat, _TICK_S, self._beat)
            nursery.start_soon(
                recurring.HOOK_SCHEDULING.repeat, _RECEIVER_S, partial(self.forward_receiver.adjust, nursery)
            )

    async def hand_over(self) -> None:
        """Releases this node's hooks after `run` has ended, so that other nodes need not await a timeout."""
        with trio.move_on_after(1), suppress(errors.ClusterError, errors.NoSpace):
            for name in self.registry.names():
                await self._ownership.release(name)

    async def _follow(self, nursery: trio.Nursery) -> None:
        """Starts and cancels tasks to match the declared hooks and their owners.

        It never waits, so a lost majority does not delay it.
        """
        names = self.registry.names()
        self._ownership.notice(names)
        for name in self._tasks.keys() - names:
            self._tasks[name].cancel()
        for name in names - self._tasks.keys():
            self._tasks[name] = trio.CancelScope()
            nursery.start_soon(self._attend, name)
        for name, (token, scope) in self._working.items():
            scope.deadline = self._ownership.trusted_until_s
            if token != self._ownership.token(name):
                scope.cancel()

    async def _beat(self) -> None:
        waiting = {name: worker.waiting_from for name, worker in self._workers.items() if worker.waiting_from}
        await self._ownership.beat(self._refusals, waiting, owns=any(map(self._ownership.token, self._tasks)))

    async def _attend(self, name: str) -> None:
        with self._tasks[name]:
            await recurring.HOOK_SCHEDULING.repeat_unbounded(_TICK_S, partial(self._step, name))
        del self._tasks[name]
        self._checked.pop(name, None)
        self._refusals.pop(name, None)

    async def _step(self, name: str) -> float | None:
        """Does what is due for a hook: repair, release, run, claim or stand by. May return a longer pause."""
        ownership = self._ownership
        try:
            if await self.registry.restore(name):
                log.warning("hook=%s lost its cursor or counters, and may repeat events", name)
            elif self.registry.progress(name).paused:
                await ownership.release(name)
            elif token := ownership.token(name):
                await self._work(name, token)
            elif ownership.is_vacant(name):
                await self.handlers.prepare(self.hook(name), ForwardLink())
                self._refusals.pop(name, None)
                await ownership.claim(name)
            else:
                await self._stand_by(name)
        except errors.NotPermitted as refusal:
            self._refusals[name] = one_line(str(refusal))
            await ownership.release(name)
            return _SELDOM_S if ownership.silence_s(name) > _EAGER_S else _AGAIN_S
        except errors.Stale, errors.NotFound:
            pass  # the hook was changed or removed meanwhile
        return None

    async def _stand_by(self, name: str) -> None:
        """Checks, when that is due, that this node could take over the hook. Raises NotPermitted if it could
        not.
        """
        basis = self.registry.row(rows.DECLARATION, name).mod_revision, self.handlers.is_unsealed
        former, checked_s = self._checked.get(name, (None, 0.0))
        period_s = _SELDOM_S if name in self._refusals else _STANDBY_S
        if basis != former or trio.current_time() >= checked_s + period_s:
            self._checked[name] = basis, trio.current_time()
            await self.handlers.prepare(self.hook(name), ForwardLink())
            self._refusals.pop(name, None)

    async def _work(self, name: str, token: int) -> None:
        if self._ownership.trusted_until_s <= trio.current_time():
            return
        hook = self.hook(name)
        events = self.registry.filter(name)
        node = self._name_of(self._store.node_id)
        with closing(ForwardLink()) as link, trio.move_on_at(self._ownership.trusted_until_s) as scope:
            self._working[name] = token, scope
            try:
                prepare = partial(self.handlers.prepare, hook, link)
                await prepare()
                log.info("hook=%s runs on this node", name)
                recurring.HOOK_SCHEDULING.succeeded()  # this step may last for ever
                recorder = DeliveryRecorder(self.registry, name, token, hook.retry, node)
                self._workers[name] = HookWorker(name, hook, events, self.registry.stream, recorder, prepare)
                await self._workers[name].run()
            finally:
                self._workers.pop(name, None)
                del self._working[name]
                recurring.HOOKS.keep_only(self._workers)

    def hook(self, name: str) -> HookDeclaration:
        """Returns a hook's parsed declaration. Raises NotFound, or NotPermitted if only a newer release can
        read it.
        """
        try:
            return self.registry.hook(name)
        except errors.InvalidArgument as error:
            raise errors.NotPermitted(f"this release cannot read the hook: {error}") from None

    # --- reports ---

    def describe(self, name: str) -> dict[str, Any]:
        """Returns a hook's state and counters as this node sees them. Raises NotFound."""
        progress = self.registry.progress(name)
        ownership = self._ownership
        members = list(self._resources.node_names()) or [self._store.node_id]
        owner = 0 if progress.paused or ownership.is_vacant(name) else ownership.owner(name)
        refusals = {
            self._name_of(node): cause for node in members if (cause := ownership.refusals(node).get(name))
        }
        if progress.paused:
            state = "paused"
        elif not owner:
            do_all_refuse = len(refusals) == len(members)
            is_refused = do_all_refuse or (name in self._refusals and ownership.is_silent(name))
            state = "stranded" if is_refused else "starting"
        elif progress.failing and progress.is_waiting:
            state = "waiting"
        elif progress.failing:
            state = "blocked" if progress.dead >= rows.DEAD_MAX else "retrying"
        else:
            state = "active"
        cursor = self.registry.stream.cursor(rows.follower(name))
        waiting_from = self._waiting_from(name, owner, cursor.revision) if cursor else 0
        lag_ms = self._age_ms(waiting_from)
        return {
            "name": name,
            "state": state,
            "node": self._name_of(owner) if owner else None,
            "cursor": cursor.revision if cursor else 0,
            "delivered": progress.delivered,
            "failed": progress.failed,
            "dead": progress.dead,
            "gaps": progress.gaps,
            "busy_ms": progress.busy_ms,
            "error": progress.error,
            "refusals": refusals if state == "stranded" else {},
            "lag_ms": lag_ms,
            "journal_percent": self._journal_percent(waiting_from, lag_ms) if waiting_from else 0,
            **self._standbys(name, owner),
        }

    def _waiting_from(self, name: str, owner: int, cursor: int) -> int:
        """Returns the revision of a hook's oldest undelivered event, or 0 if it has none.

        Without an owner, any change after the cursor counts as one.
        """
        first = cursor
        if owner:
            worker = self._workers.get(name)
            first = worker.waiting_from if worker else self._ownership.waiting_from(name)
        return max(first, cursor) if first else 0

    def _age_ms(self, revision: int) -> int:
        time_ns = journal_reader.time_ns(self._store, revision) if revision else None
        return 0 if time_ns is None else max(0, self._resources.clock.time_ns() - time_ns) // 10**6

    def _journal_percent(self, waiting_from: int, age_ms: int) -> int:
        """Returns how much of the journal's age or size a hook's backlog takes. At 100, it loses events.

        The size is an estimate, as if all revisions were equally large, since counting would read them all.
        """
        store = self.registry.store
        oldest = journal_reader.oldest(store)
        if waiting_from < oldest:
            return 100
        if not age_ms:  # the journal has nothing after the cursor
            return 0
        end = store.revision + 1
        backlog_bytes = journal_reader.size_bytes(store) * (end - waiting_from) / (end - oldest)
        share = max(age_ms * 10**6 / maintenance.AGE_MAX_NS, backlog_bytes / maintenance.BYTES_MAX)
        return min(100, int(100 * share))

    def _standbys(self, name: str, owner: int) -> dict[str, Any]:
        """Returns the members that could take over the hook, and for each of the others why it could not."""
        causes = {}  # by a member's name; "" if it could
        for node, member in self._resources.view().members.items():
            if not owner or node == owner:
                continue
            if member.is_up:
                causes[member.name] = self._ownership.refusals(node).get(name, "")
            else:
                causes[member.name] = "it is not connected"
        return {
            "standbys": [node for node, cause in causes.items() if not cause],
            "no_standbys": {node: cause for node, cause in causes.items() if cause},
        }

    def problems(self) -> list[conditions.Finding]:
        findings = []
        for name in self.registry.names():
            if (state := self.describe(name)["state"]) == "stranded":
                findings.append(
                    conditions.HOOK_STRANDED(
                        f"no node can run the hook {name}",
                        f"`aspen hook list` gives the reasons; fix one, or `aspen hook remove {name}`",
                        subject=conditions.HOST,
                    )
                )
            elif state == "blocked":
                advice = f"fix its handler, then `aspen hook redrive {name}` or `aspen hook discard {name}`"
                findings.append(
                    conditions.HOOK_BLOCKED(
                        f"the hook {name} has no space for more dead letters", advice, subject=conditions.HOST
                    )
                )
            elif state == "paused" and (progress := self.registry.progress(name)).is_refused:
                advice = f"fix the receiver, then `aspen hook resume {name}`; or `aspen hook remove {name}`"
                findings.append(
                    conditions.HOOK_REFUSED(
                        f"the hook {name} was paused by its receiver: {progress.error}",
                        advice,
                        subject=conditions.HOST,
                    )
                )
        if self.forward_receiver.trouble:
            advice = f"check forward.listen in {self._resources.options['hooks']}"
            findings.append(
                conditions.LISTENER_DOWN(
                    f"cannot listen for forwards: {self.forward_receiver.trouble}", advice
                )
            )
        return findings

    def _name_of(self, node: int) -> str:
        return self._resources.node_names().get(node) or ("local" if self._store.alone else str(node))
