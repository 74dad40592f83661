"""Runs seeded sequences of the calls that savers use, on a local disk and in `kv/` or `secrets/`.

The same processes make each call in both places. Its results must be equal, unless `model.py` exempts it.
A member's socket shows the revisions. Each must be the disk's content at a call that may
store one, and without a draft the newest must be the disk's content now. A second user reads meanwhile.
"""

import itertools
import marshal
import os
import queue
import random
import shutil
import socket
import subprocess
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from aspenfs import errors
from aspenfs.client import Client
from aspenfs.client.connection import ControlClient
from aspenfs.features.secrets.core.kv.rows import SecretValue
from aspenfs.vfs.values.kernel_view import WAIT_NS_MAX
from tests.support.mount.savers import actor, reader
from tests.support.mount.savers.model import LARGER, LOOKS, MODE, NAMES, PROCESSES, Call, Model
from tests.support.waiting import DEADLINE_S

_SEED_WITH_ONE_FILE = 0
READER = 4242
_numbers = itertools.count()


class Difference(AssertionError):
    def __init__(self, text, calls):
        super().__init__(text)
        self.calls = calls


class Place(NamedTuple):
    """`top` is `kv` or `secrets/secret` on `host`. The user `uid` writes there, and `member` is asked."""

    host: object
    member: object
    top: str
    uid: int


class Revisions:
    """Reads what a member has stored, without touching a mount. A missing value is None."""

    def __init__(self, member, top, stack):
        self._keys = stack.enter_context(Client(member.state)) if top == "kv" else None
        self._control = stack.enter_context(
            ControlClient(str(member.state / "ctl.sock"), timeout_s=DEADLINE_S)
        )
        self._seen = {}

    def _read(self, path, number):
        """Returns the number and content of a revision, and whether it is the first. 0 is the newest."""
        if self._keys is not None:
            record = self._keys.record(path, revision=number)
            return record and (record.mod_revision, record.value, record.version == 1)
        with suppress(errors.NotFound):
            request = {"operation": "read", "path": f"secret/data/{path}", "data": {"version": number}}
            found = self._control.call("secrets.request", **request).result["data"]
            if found["data"] is not None:
                about = found["metadata"]
                return about["version"], SecretValue.of_fields(found["data"]).content, about["version"] == 1
        return None

    def news(self, path):
        """Returns the newest value, and the revisions since the last call, oldest first."""
        values, found = [], (newest := self._read(path, 0))
        seen, self._seen[path] = self._seen.get(path, 0), newest[0] if newest else 0
        while found and found[0] > seen:
            number, value, is_first = found
            values.insert(0, value)
            found = not is_first and number - 1 > seen and self._read(path, number - 1)
        return newest and newest[1], values


class Saver:
    """A process and its children, which run one sequence after another. `counts` has their calls. The pipe
    `reading` leads to the second user, who is on the member, since a client shows its secrets to only one.
    """

    def __init__(self, place, stack, reading):
        self._place, self.counts, self._reading = place, Counter(), reading
        self._revisions = Revisions(place.member, place.top, stack)
        self._disk = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aspen-savers-")))
        self._disk.chmod(0o777)
        pairs = [socket.socketpair(type=socket.SOCK_SEQPACKET) for _ in range(PROCESSES)]
        theirs = [one.fileno() for _, one in pairs]
        command = ["/usr/bin/python3", "-Sc", Path(actor.__file__).read_text(), *map(str, theirs)]
        stack.enter_context(
            subprocess.Popen(command, pass_fds=theirs, user=place.uid, group=place.uid, cwd="/")
        )
        self._sockets = [stack.enter_context(own) for own, _ in pairs]
        for own, other in pairs:
            own.settimeout(DEADLINE_S)
            other.close()

    def _send(self, call, top=""):
        if call.kind == "exit":
            self._sockets[call.subject].send(marshal.dumps(("", "exit")))
            call = call._replace(kind="wait")
        self._sockets[call.process].send(marshal.dumps((str(top), call.kind, call.subject, *call.rest)))
        return marshal.loads(self._sockets[call.process].recv(actor.MESSAGE_BYTES_MAX))

    def run(self, seed, calls=None):
        """Raises Difference. With `calls` it makes those of them that are possible, and draws none."""
        dice, name = random.Random(seed), f"s{os.getpid()}-{next(_numbers)}"
        self._tops = self._disk / name, self._place.host.mountpoint / self._place.top / name
        existing = NAMES[: dice.randrange(3)]
        self._model, self._done = Model(existing, has_keys=self._place.top == "kv"), []
        self._allowed, self._stored = {one: [] for one in NAMES}, dict.fromkeys(NAMES)
        for top in self._tops:
            top.mkdir()
            top.chmod(0o777)
            self._send(Call(0, "enter", "."), top)
            for one in existing:
                self._send(Call(0, "open", one, (os.O_WRONLY | os.O_CREAT, 0o644, 0)), top)
                self._send(Call(0, "write", 0, (f"old {one}".encode(),)), top)
                self._send(Call(0, "close", 0), top)
        self._on_disk, self._unchecked = self._contents(), set()
        try:
            self._allowed.update({one: [self._on_disk[one]] for one in existing})
            drawn = (self._model.draw(dice) for _ in itertools.count())
            wanted = dice.randrange(4, 20) if calls is None else len(calls)
            for call in filter(self._model.is_possible, drawn if calls is None else calls):
                self._step(call)
                if len(self._done) >= wanted:
                    break
            for call in self._model.endings():
                self._step(call)
            self._check(NAMES)
        finally:
            for call in self._model.endings():
                self._make(call)
                self._model.apply(call, 0)
            self._make(Call(0, "close", "."))
            shutil.rmtree(self._tops[0])

    def _make(self, call):
        """Returns the results on the disk and on the mount."""
        if call.kind in ("fork", "exit"):
            return self._send(call), None
        return [self._send(call, top) for top in self._tops]

    def _step(self, call):
        model, exemption = self._model, self._model.exemption(call)
        self.counts[f"exempt: {exemption}" if exemption else call.kind] += 1
        if exemption and call.kind not in LOOKS:
            return
        if call.kind in ("unlink", "rename"):  # which may take revisions away
            self._check({call.subject, *call.rest[:1]} & model.names.keys())
        self._done.append(call)
        self._reading.write(b"%b\n" % (self._place.member.mountpoint / self._place.top / self._tops[1].name))
        before, files, began_s = self._on_disk, dict(model.names), time.monotonic()
        right, tried = self._make(call)
        stored = model.timed(time.monotonic())
        stored |= model.refused(call) if isinstance(right, str) else model.apply(call, began_s)
        stored |= model.timed(time.monotonic())
        if not model.has_keys and isinstance(right, tuple) and isinstance(tried, tuple):
            self.counts[f"exempt: {MODE}"] += 1
            right, tried = right[0], tried[0]
        if exemption == LARGER and not (isinstance(tried, int) and tried > right):
            exemption = None
        has_given_up = call.kind == "cat" and time.monotonic() - began_s > WAIT_NS_MAX / 1e9
        if right != tried and not (exemption or has_given_up):
            raise self._difference(f"a disk returns {_short(right)}, and the mount {_short(tried)}")
        self._on_disk = self._contents()
        for names, contents in ((files, before), (model.names, self._on_disk)):
            for name, file in names.items():
                self._allowed[name] += [contents[name]] if file in stored else []
        self._unchecked |= {name for name in NAMES if self._on_disk[name] != before[name]}
        self._check({name for name in self._unchecked if model.is_stored(name)})

    def _contents(self):
        paths = {name: self._tops[0] / name for name in NAMES}
        return {name: path.read_bytes() if path.exists() else None for name, path in paths.items()}

    def _check(self, names):
        """Checks the new revisions of these files, and the newest of those without a draft."""
        for name in sorted(names):
            self._unchecked -= {name} if self._model.is_stored(name) else set()
            if self._read_revisions(name) != self._on_disk[name] and self._model.is_stored(name):
                os.close(os.open(self._tops[1], os.O_RDONLY))  # it waits for what is stored at a RELEASE
                if (newest := self._read_revisions(name)) != self._on_disk[name]:
                    raise self._difference(
                        f"{name} is {_short(newest)}, and on a disk {_short(self._on_disk[name])}"
                    )

    def _read_revisions(self, name):
        allowed, former = self._allowed[name], self._stored[name]
        self._stored[name], values = self._revisions.news(f"{self._tops[1].name}/{name}")
        if self._model.names.get(name) in self._model.timed(time.monotonic()):
            allowed.append(self._on_disk[name])
        self.counts["revisions"] += len(values)
        for value in values:
            if value in allowed:
                del allowed[: allowed.index(value)]
            elif value != former:  # else only its attributes have changed
                raise self._difference(f"{name} has the revision {_short(value)}")
            former = value
        return self._stored[name]

    def _difference(self, text):
        return Difference(text, list(self._done))

    def shrunk(self, seed, difference):
        """Returns the difference without the calls that it does not need."""
        for call in reversed(difference.calls):
            try:
                self.run(seed, [one for one in difference.calls if one is not call])
            except Difference as smaller:
                difference = min(difference, smaller, key=lambda one: len(one.calls))
        return difference


def _short(value):
    if not isinstance(value, bytes):
        return repr(value)
    runs = ((bytes([byte]), len(list(same))) for byte, same in itertools.groupby(value))
    return repr(b"".join(one * count if count < 10 else b"%b{%d}" % (one, count) for one, count in runs))[1:]


def run(place, seeds, *, faults_max=1):
    """Runs a sequence for each seed, several at a time, since many wait for a claim or a timer. A list of
    calls can take the place of a seed. Returns the counts of the calls, and a text for each fault.
    """
    # A client can have 16 secrets open for writing.
    savers = 5 if place.top != "kv" and place.host is not place.member else 16
    waiting, faults = queue.SimpleQueue(), []
    for seed in (*seeds, *[None] * savers):
        waiting.put(seed)

    def work(_):
        with ExitStack() as stack:
            saver = Saver(place, stack, second.stdin)
            while len(faults) < faults_max and (seed := waiting.get()) is not None:
                saver.counts["sequences"] += 1
                seed, calls = (_SEED_WITH_ONE_FILE, seed) if isinstance(seed, list) else (seed, None)
                try:
                    saver.run(seed, calls)
                except Difference as difference:
                    found = saver.shrunk(seed, difference)
                    faults.append("\n    ".join([f"seed {seed}: {found}, after", *map(str, found.calls)]))
            return saver.counts

    command = ["/usr/bin/python3", "-Sc", Path(reader.__file__).read_text(), *NAMES]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    if place.top != "kv":
        place.member.aspen("secrets", "allow", str(READER), "secret/")
    with (
        subprocess.Popen(command, user=READER, group=READER, cwd="/", **pipes) as second,
        ThreadPoolExecutor(savers) as threads,
    ):
        counts = sum(threads.map(work, range(savers)), Counter())
        read_count, *failed = second.communicate()[0].decode().splitlines()
    return counts + Counter({"read by a second user": int(read_count)}), faults + failed
