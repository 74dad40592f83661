"""The steps of a scenario (`scenarios.py`). A result is `ok`, an errno's name, or what a program has read.

    start NAME on HOST as UID       starts a process
    NAME: CALL                      makes one of the calls of `_Program`, and waits for its result
    NAME: CALL &                    begins the call, and lets it run for 0.2 s or until it is held
    NAME: waits                     checks that this call has not returned
    NAME: returns                   waits for its result
    hold NAME before REQUEST        stops the process in the kernel, before it sends a LOOKUP, OPEN, ...
    hold NAME after REQUEST         the same, before the kernel acts on the daemon's reply
    hold HOST notifications         keeps the daemon's queued invalidations from its kernel
    release NAME, release HOST      ends a hold; it fails if nothing has reached that
    pause MEMBER, resume MEMBER     keeps a member from applying the log, and lets it catch up
    leap MEMBER                     ends a pause too, and applies all entries before any task runs
    mute CLIENT                     loses what it sends on its present connection, without an error
    cut HOST, reconnect HOST        takes a host off the network, and brings it back
    outage SECONDS                  takes all members off the network for that long, and no lease ends
    crash HOST, restart HOST        ends its daemon, and waits for the successor
    sleep SECONDS

No step reads the state of a daemon, so that a scenario stays valid when the daemon is rewritten.
"""

import fcntl
import os
from dataclasses import dataclass, field
from random import Random

import trio

from tests.support.model.daemons import Cluster, Keeper
from tests.support.model.processes import Process
from tests.support.model.world import Broken, Plan, World, shown

_STEP_S = 0.01  # after each step, in which its messages arrive
_BEGIN_STEPS = 20  # for which a call with `&` runs before the next step
_READ_BYTES = 4096
_LOCK_TYPES = {fcntl.F_RDLCK: "F_RDLCK", fcntl.F_WRLCK: "F_WRLCK", fcntl.F_UNLCK: "F_UNLCK"}


@dataclass
class _Hold:
    point: str
    is_reached: bool = False
    is_released: trio.Event = field(default_factory=trio.Event)


class ScriptedWorld(World):
    """Has fixed delays, and stops a thread only where the script holds it."""

    def __init__(self, plan: Plan, random: Random) -> None:
        super().__init__(plan, random)
        self.holds: dict[str, _Hold] = {}  # by the name of a process or host

    def delay(self, most_s: float) -> float:
        return most_s

    async def preempt(self) -> None:
        pass

    async def reach(self, who: str, point: str) -> None:
        if (hold := self.holds.get(who)) and hold.point == point:
            hold.is_reached = True
            await hold.is_released.wait()

    def is_held(self, who: str) -> bool:
        return who in self.holds and self.holds[who].is_reached


class _Program:
    """A process whose descriptors are named by the paths at which it has opened them."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self._numbers: dict[str, int] = {}
        self.has_returned: trio.Event | None = None  # of the call whose result is still to be checked
        self._result = ""

    def begin(self, words: list[str]) -> None:
        assert self.has_returned is None, f"{self.process.name} is still in a call"
        self.has_returned = trio.Event()
        self.process.host.world.nursery.start_soon(self._run, words)

    async def result(self) -> str:
        await self.has_returned.wait()
        self.has_returned = None
        return self._result

    async def _run(self, words: list[str]) -> None:
        try:
            found = await self._call(*words)
            self._result = (
                "ok" if found is None else f'"{found.decode()}"' if isinstance(found, bytes) else found
            )
        except OSError as failure:
            self._result = shown(failure)
        self.has_returned.set()

    async def _call(self, *words: str) -> bytes | str | None:
        process = self.process
        match words:
            case ["open", path, *flags]:
                self._numbers[path] = await process.open(path, sum(getattr(os, flag) for flag in flags))
            case ["close", path]:
                await process.close(self._numbers.pop(path))
            case ["stat" | "mkdir" | "symlink" | "unlink" | "rename" as name, *paths]:
                await getattr(process, name)(*paths)
            case ["truncate", path, size]:
                await process.truncate(path, int(size))
            case ["exit" | "killed" as how]:
                await process.exit(how == "killed")
            case ["cat", path]:
                return await self._with_file(path, os.O_RDONLY, "read")
            case ["ls", path]:
                return await self._with_file(path, os.O_RDONLY, "getdents")
            case ["chmod", path, mode]:
                await self._with_file(path, os.O_RDONLY, "fchmod", mode)
            case ["save", path, text]:
                await self._with_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, "write", text)
            case ["append", path, text]:
                await self._with_file(path, os.O_WRONLY | os.O_APPEND, "write", text)
            case [name, path, *rest] if path in self._numbers:
                return await self._by_descriptor(self._numbers[path], name, *rest)
            case _:
                raise ValueError(f"no such call, or its file is not open: {words}")
        return None

    async def _with_file(self, path: str, flags: int, *words: str) -> bytes | str | None:
        number = await self.process.open(path, flags)
        try:
            return await self._by_descriptor(number, *words)
        finally:
            await self.process.close(number)

    async def _by_descriptor(self, number: int, *words: str) -> bytes | str | None:
        process = self.process
        match words:
            case ["read"]:
                return await process.read(number, _READ_BYTES)
            case ["sendfile"]:
                return await process.sendfile(number)
            case ["getdents"]:
                return shown(await process.getdents(number))
            case ["write", text]:
                await process.write(number, text.encode())
            case ["write+fsync", text]:  # for an error that either call may report
                await process.write(number, text.encode())
                await process.fsync(number)
            case ["fsync"]:
                await process.fsync(number)
            case ["fstat"]:
                await process.fstat(number)
            case ["fchmod", mode]:
                await process.fchmod(number, int(mode, 8))
            case ["flock", operation]:
                await process.flock(number, getattr(fcntl, operation))
            case ["fcntl", command, kind, *span]:
                start, length = map(int, span or (0, 0))
                found = await process.fcntl(
                    number, getattr(fcntl, command), getattr(fcntl, kind), start, length
                )
                return _LOCK_TYPES.get(found)
            case _:
                raise ValueError(f"no such call: {words}")
        return None


class Steps:
    def __init__(self, cluster: Cluster) -> None:
        self._world: ScriptedWorld = cluster.world
        self._keepers = {keeper.host.name: keeper for keeper in cluster.keepers}
        self._programs: dict[str, _Program] = {}

    async def take(self, step: str) -> str:
        first, *rest = step.split()
        result = await (
            self._of_program(first[:-1], rest) if first.endswith(":") else self._other(first, *rest)
        )
        await trio.sleep(_STEP_S)
        return result

    async def _of_program(self, name: str, words: list[str]) -> str:
        program = self._programs[name]
        match words:
            case [*call, "&"]:
                program.begin(call)
                for _ in range(_BEGIN_STEPS):
                    if not self._world.is_held(name):
                        await trio.sleep(_STEP_S)
                return "ok"
            case ["waits"]:
                return f"a return with {await program.result()}" if program.has_returned.is_set() else "ok"
            case ["returns"]:
                return await program.result()
        program.begin(words)
        return await program.result()

    async def _other(self, *words: str) -> str:
        match words:
            case ["start", name, "on", host, "as", uid]:
                process = Process(self._keepers[host].host, int(uid))
                process.name = name
                self._programs[name] = _Program(process)
            case ["hold", who, *point]:
                self._world.holds[who] = _Hold(" ".join(point))
            case ["release", who]:
                self._release(who)
            case ["pause", member]:
                self._keepers[member].daemon.store.paused = True
            case ["resume", member]:
                self._keepers[member].daemon.store.go_on()
            case ["leap", member]:
                self._keepers[member].daemon.store.leap()
            case ["mute", client]:
                for stream in self._keepers[client].daemon.streams:
                    stream.is_mute = True
            case ["cut", host]:
                self._keepers[host].cut()
            case ["reconnect", host]:
                self._keepers[host].reconnect()
            case ["crash" | "restart" as how, host]:
                await self._replace_daemon(self._keepers[host], crashes=how == "crash")
            case ["outage", seconds]:
                await self._outage(float(seconds))
            case ["sleep", seconds]:
                await trio.sleep(float(seconds))
            case _:
                raise ValueError(f"no such step: {words}")
        return "ok"

    async def _outage(self, seconds: float) -> None:
        members = [keeper for keeper in self._keepers.values() if keeper.node_id]
        hosts = members[0].daemon.store.hosts
        hosts.has_leader = False
        for keeper in members:
            keeper.cut()
        await trio.sleep(seconds)
        hosts.has_leader = True
        for keeper in members:
            keeper.reconnect()

    def _release(self, who: str) -> None:
        hold = self._world.holds.pop(who)
        if not hold.is_reached:
            raise Broken("the scenario reaches its race", f"`hold {who} {hold.point}` has held nothing")
        hold.is_released.set()

    async def _replace_daemon(self, keeper: Keeper, *, crashes: bool) -> None:
        daemon = keeper.daemon
        if crashes:
            keeper.host.disruptions.append([self._world.now()] * 2)
            daemon.crash()
        else:
            daemon.restart()
        await daemon.is_over.wait()
        await keeper.is_serving.wait()

    async def end(self) -> None:
        """Ends the holds and the processes that are left."""
        for who in list(self._world.holds):
            self._release(who)
        for name, program in self._programs.items():
            assert program.has_returned is None, f"`{name}: returns` is missing"
            if not program.process.is_exiting:
                await program.process.exit()
