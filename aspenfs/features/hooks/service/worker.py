"""Delivers one hook's events on the node that owns it: in order, and each until it is delivered or a dead
letter.
"""

import itertools
import logging
import random
import time
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.events.core.envelope import GAP
from aspenfs.features.events.core.stream import EventStream
from aspenfs.features.hooks.core.declaration import HookDeclaration
from aspenfs.features.hooks.core.delivery import DeliveryOutcome, DeliveryRecorder, HookDelivery, one_line
from aspenfs.features.hooks.core.renames import HookFilter
from aspenfs.host.loop import recurring
from aspenfs.host.loop.periodic import TRANSIENT_ERRORS

log = logging.getLogger(__name__)

Prepare = Callable[[], Awaitable[Callable[[HookDelivery], Awaitable[DeliveryOutcome]]]]

_LOOK_S: Final = 1.0  # for dead letters that are due again, and for a store that takes changes again
_GATHER_S: Final = 0.02  # after events of no interest, so that a hook is not woken by each commit
_GATHER_REVISIONS: Final = 8  # a page that covers more may be part of a backlog
_SKIP_S: Final = 60.0  # how often the cursor follows events of no interest


class HookWorker:
    def __init__(
        self,
        name: str,
        hook: HookDeclaration,
        events: HookFilter,
        stream: EventStream,
        recorder: DeliveryRecorder,
        prepare: Prepare,
    ) -> None:
        self._name = name
        self._hook = hook
        self._events = events
        self._stream = stream
        self._recorder = recorder
        self._prepare = prepare
        self.waiting_from = 0  # the revision from which on events wait for a delivery under way; else 0

    async def run(self) -> None:
        """Delivers events until cancelled.

        Raises Stale if the hook has changed, and NotPermitted if this node can no longer run it.
        """
        position = self._recorder.cursor()
        skipped_s = trio.current_time()
        while True:
            while (letter := self._recorder.redriven()) is not None:
                self.waiting_from = position.revision
                await self._deliver_with_retries(letter)
            page = await self._stream.read(position, self._events.selection, gaps=True)
            wanted = [event for event in page.events if self._events.wants(event)]
            for event in wanted:
                if event.type == GAP:
                    log.warning("hook=%s has missed events that are no longer kept", self._name)
                self.waiting_from = event.revision
                await self._deliver_with_retries(self._recorder.delivery(event))
            self.waiting_from = 0
            if trio.current_time() - skipped_s > _SKIP_S and page.following > self._recorder.cursor():
                await self._recorder.skip_to(page.following)
                skipped_s = trio.current_time()
            if not wanted and 0 < page.following.revision - position.revision < _GATHER_REVISIONS:
                await trio.sleep(_GATHER_S)
            position = page.following
            with trio.move_on_after(_LOOK_S):
                await self._stream.wait(position)

    async def _deliver_with_retries(self, delivery: HookDelivery) -> None:
        # The delay grows with each failure, also with those that use up no attempt.
        for failures in itertools.count(delivery.attempt):
            deliver = await self._prepare()
            began_s = trio.current_time()
            try:
                outcome = await deliver(delivery)
            except (OSError, errors.AspenError) as error:
                outcome = DeliveryOutcome(str(error) or type(error).__name__)
            if outcome.error:
                recurring.HOOKS.failed(one_line(outcome.error), self._name, has_condition=True)
            else:
                recurring.HOOKS.succeeded(self._name)
            if await self._record(delivery, outcome, round((trio.current_time() - began_s) * 1000)):
                break
            if outcome.pauses:
                log.warning("hook=%s is paused by its receiver: %s", self._name, one_line(outcome.error))
                raise errors.Stale(f"the hook {self._name} is paused")
            pause_s = self._hook.retry.pause_s(failures, outcome.retry_after_s, random.random())
            await trio.sleep(pause_s)
            delivery = self._recorder.delivery(delivery.event, delivery.letter)
        if outcome.error:
            log.info(
                "hook=%s event=%s is a dead letter: %s",
                self._name,
                delivery.event.id,
                one_line(outcome.error),
            )

    async def _record(self, delivery: HookDelivery, outcome: DeliveryOutcome, took_ms: int) -> bool:
        """Records an attempt, and returns whether the event is settled.

        It retries while the store refuses writes, so that a full disk does not make the handler run again and
        again.
        """
        time_ns = time.time_ns()
        while True:
            try:
                return await self._recorder.record(delivery, outcome, time_ns, took_ms)
            except TRANSIENT_ERRORS:
                await trio.sleep(_LOOK_S)
