"""The workers of `aspen topic consume --group`, which receive, handle and acknowledge messages.

Each worker is a thread with its own connection, and a member if the group is partitioned. The main thread
renews their ack deadlines and sessions, so the group's timeout bounds how long a dead worker holds a message,
and not how long a living one may take. Commands run under a supervisor process (`supervisor.py`).
"""

import os
import re
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.console import output
from aspenfs.features.topics.cli.messages import PASSING, Received, TopicClient, note
from aspenfs.features.topics.cli.supervisor import CommandSupervisor
from aspenfs.features.topics.core import model

WORKERS_MAX: Final = 64  # each is a thread with a connection to the control socket
_PRINTED_AT_ONCE: Final = 100
_RENEW_S_MAX: Final = 10.0
_BACKOFF_MAX: Final = 64  # times the first delay
_CANNOT_RUN: Final = (126, 127)  # of the shell; every message would fail in the same way


class ConsumeJob(NamedTuple):
    topic: str
    group: str
    command: str | None  # for the shell; None: messages go to `show`
    show: Callable[[TopicClient, Received], None]
    retry_delay_ms: int
    limit: int  # of messages; 0: none
    follow: bool


def work(job: ConsumeJob, workers: int, name: str | None, connect: Callable[[], ControlClient]) -> None:
    """Runs `workers` threads until the job is done, one of them fails, or SIGTERM or SIGINT arrives. Running
    commands finish.
    """
    stop = threading.Event()
    host = re.sub("[^A-Za-z0-9-]", "_", os.uname().nodename)
    name = name or f"{host}-{os.getpid()}-{os.urandom(2).hex()}"  # containers share names and pids

    def finish(number: int, _: object) -> None:
        stop.set()
        signal.signal(number, signal.SIG_DFL)

    with connect() as client, ExitStack() as stack:
        link = TopicClient(client, job.topic, lambda: job.follow)
        if job.group not in link.call("show").result["groups"]:
            with suppress(errors.AlreadyExists):
                link.call("create_group", group=job.group)
        (group,) = link.call("groups", group=job.group).items
        names = [f"{name}.{number + 1}" for number in range(workers)] if workers > 1 else [name]
        supervisor = stack.enter_context(closing(CommandSupervisor(stop.set))) if job.command else None
        threads = stack.enter_context(ThreadPoolExecutor(workers))
        has_members = group["mode"] == model.PARTITIONED
        pool = [_Worker(job, one if has_members else "", stop, supervisor) for one in names]
        signal.signal(signal.SIGTERM, finish)
        signal.signal(signal.SIGINT, finish)
        runs = [threads.submit(worker.run, connect) for worker in pool]
        running = set(runs)
        while running := wait(running, min(group["timeout_ms"] / 3000, _RENEW_S_MAX)).not_done:
            with suppress(errors.AspenError):  # the workers meet it too, and report it
                for worker in pool:
                    worker.renew(client)
                (group,) = client.call("topic.groups", topic=job.topic, group=job.group).items
        for run in runs:
            run.result()


class _Worker:
    def __init__(
        self, job: ConsumeJob, name: str, stop: threading.Event, supervisor: CommandSupervisor | None = None
    ) -> None:
        """Creates a worker. `name` is its member name in a partitioned group, and empty in a
        competing one.
        """
        self._job, self._name, self._stop, self._supervisor = job, name, stop, supervisor
        self._member = 0
        self._held: list[str] = []  # ids; replaced, never changed, because the main thread reads it

    def renew(self, client: ControlClient) -> None:
        """Renews the worker's session, or the ack deadlines of the messages that it holds. The main thread
        calls it.
        """
        topic, group = self._job[:2]
        if member := self._member:
            with suppress(errors.Stale):
                client.call("topic.heartbeat", topic=topic, group=group, member=member)
        elif held := self._held:
            client.call("topic.extend", topic=topic, group=group, ids=held)

    def run(self, connect: Callable[[], ControlClient]) -> None:
        job = self._job
        with connect() as client:
            link = TopicClient(
                client, job.topic, lambda: job.follow and not self._stop.is_set(), has_answered=True
            )
            try:
                self._consume(link)
            except PASSING:
                if self._held or not self._stop.is_set():  # else it was to end, and owes no verdict
                    self._stop.set()
                    raise
            except BaseException:
                self._stop.set()
                raise
            finally:
                member, self._member, self._held = self._member, 0, []
                if member:
                    with suppress(errors.AspenError):  # its session ends by itself
                        client.call("topic.leave", topic=job.topic, group=job.group, member=member)

    def _consume(self, link: TopicClient) -> None:
        job = self._job
        left, wait_ms = job.limit or model.NUMBER_MAX, 0
        while left and not self._stop.is_set():
            messages = self._receive(link, 1 if job.command else min(left, _PRINTED_AT_ONCE), wait_ms)
            if messages:
                self._held = [message["id"] for message in messages]
                self._handle(link, messages)
                self._held = []
                left -= len(messages)
            elif not job.follow and not link.call("groups", group=job.group).items[0]["lag"]:
                self._note_gap(link)
                return
            wait_ms = link.wait_ms if job.follow else 0 if messages else link.wait_ms // 4

    def _receive(self, link: TopicClient, limit: int, wait_ms: int) -> list[Received]:
        group = self._job.group
        if self._name and not self._member:
            self._member = link.call("join", group=group, name=self._name).result
        try:
            answer = link.call("receive", group=group, limit=limit, wait_ms=wait_ms, member=self._member)
        except errors.Stale:
            self._member = 0
            if self._name in link.call("groups", group=group).items[0]["members"]:
                raise errors.Stale(
                    f"another consumer has joined as {self._name}: give each its own --name"
                ) from None
            note(f"the session of {self._name} has ended; joining again")
            return []
        if answer.result:
            self._note_gap(link)
        return answer.items

    def _note_gap(self, link: TopicClient) -> None:
        topic, group = self._job[:2]
        with suppress(errors.NotSupported):  # by a daemon with release 0.2.0
            if count := link.call("report_gap", group=group).result:
                note(
                    f"gap: retention removed {count} of the messages of {topic} before group {group} had "
                    "handled them; `aspen topic set` keeps more"
                )

    def _handle(self, link: TopicClient, messages: list[Received]) -> None:
        job, first, status = self._job, messages[0], 0
        if job.command is None or self._supervisor is None:
            for message in messages:
                job.show(link, message)
            output.flush()
        elif (payload := link.payload(first)) is not None:
            status = self._supervisor.run(job.command, payload, _environment(job, first))
        if not status:
            if link.call("ack", group=job.group, ids=self._held).result:
                note(f"{link.place(first)}: the acknowledgement was refused; it may be delivered again")
            return
        delay_ms = job.retry_delay_ms * min(1 << (first["attempt"] - 1), _BACKOFF_MAX)
        link.call("nack", group=job.group, ids=self._held, delay_ms=min(delay_ms, model.DELAY_MS_MAX))
        if status in _CANNOT_RUN:
            raise errors.InvalidArgument(
                f"the shell cannot run the command (exit code {status}): check --exec"
            )
        ending = f"exit code {status}" if status > 0 else f"signal {-status}"
        note(f"{link.place(first)}: delivery {first['attempt']} failed with {ending}")


def _environment(job: ConsumeJob, message: Received) -> dict[bytes, bytes]:
    values = {"topic": job.topic.encode(), "group": job.group.encode(), "key": message["key"]}
    values |= {name: b"%d" % message[name] for name in ("partition", "offset", "attempt", "token")}
    values |= {"header_" + re.sub(r"\W", "_", name): value for name, value in message["headers"].items()}
    own = {f"ASPEN_{name.upper()}".encode(): value.replace(b"\0", b"\\0") for name, value in values.items()}
    return {name: value for name, value in os.environb.items() if not name.startswith(b"ASPEN_HEADER_")} | own
