"""The daemon's side of its keeper: what it inherits from the previous daemon, and leaves to the next.

A takeover has these steps:

1. The first daemon mounts, and gives the keeper its descriptors. They share the flock(2) on the state
   directory, so nothing can restore or mount the state between two daemons.
2. For a restart, the keeper starts the successor first. Only when that has loaded its modules does the daemon
   *hand over*: it stops reading, finishes the requests in hand, commits, moves its session to a lease of two
   minutes, gives up delegations and leadership, and exits without unmounting. It leaves waiting locks in
   their slots, and after half a second also reads, fallocate, copies and the syncs of `files/`, which may
   wait for an object store. Writes stop waiting for room in that store's cache. The same calls of clients are
   cancelled, and the clients repeat them.
3. The keeper learns of a daemon's end by the end of its socket. All threads that share its descriptors are
   gone then.
4. The successor opens the state. In a cluster it waits for a barrier; after a crash it first commits an empty
   transaction, which decides the predecessor's proposals. Without a majority it serves all the same, but
   reads of inherited files wait for a barrier, since its state may be older than what they have seen.
5. It restores the trees and handles from the ledger, gives libfuse the saved INIT, and deals with the slots.
6. It invalidates the attributes and pages of all known inodes, and the names whose invalidation was
   unfinished. It never invalidates all names, which would detach the mounts inside. Open files are *spared*,
   because the kernel would discard the reply to a waiting GETATTR, and end its read at an old size. Each is
   invalidated at its next change or open, at any lock, or after 2 to 4 seconds; one that has lost writes at
   once. A file whose READ was inherited is spared while it is being read, since its invalidation would wait
   for that, and all locks with it.

These limits remain:

- After a crash, the successor does not know which names the kernel has cached. For 2 to 4 s it has the kernel
  repeat each call whose path it has not given itself. On Linux 6.1, a name from before the first join that
  changes during the pause can stay cached for the rest of its hour.
- In `files/`, a repeated write or truncation has the same result as the first, but is a second transaction:
  it may overwrite what another host wrote to those bytes during the pause, as a call that has not returned
  may. `kv/` recognises a repetition, because it would be another version.
- The kernel cannot drop pages without discarding a waiting GETATTR. So a mapping without locks may show a
  change from the pause only when its file is no longer spared.
- The restart of a client waits for its writes, which its member holds back while the cache of an object store
  is full.
- A call that was refused once just before a crash may be refused again, and then fails with ESTALE. On a
  client that can also happen at a restart, to a relative path.
- A fatal signal during the kernel's copy of a request or reply can make the kernel fail that one request with
  EIO.
- A host that dies between a handover and its successor keeps its locks for up to two minutes.
- The keeper itself is replaced only by the next mount.
"""

import logging
import os
import socket
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import msgpack
import trio

from aspenfs.daemon.takeover.keeper_messages import CHANNEL_VARIABLE, receive, send
from aspenfs.daemon.takeover.readiness import ReadinessReport
from aspenfs.formats.display import utc
from aspenfs.fuse import slots, tap
from aspenfs.fuse.session import Keeping
from aspenfs.host import linux
from aspenfs.host.installation import releases
from aspenfs.host.loop import ports
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.monitoring import conditions
from aspenfs.vfs.ledger import FORMAT

log = logging.getLogger(__name__)

_CRASH_WARNING_NS: Final = 3600 * 10**9
_EXIT_SYSTEM: Final = 2  # of mount(8)
_NO_MEMORY: Final = (
    "cannot create the shared memory that outlives the daemon: {}; it is sparse, but counts as 25 GiB for "
    "`ulimit -f` and `ulimit -v`: raise those limits, or mount with -o nokeeper"
)
_KEEPER_GONE: Final = conditions.KEEPER_GONE(
    "the keeper of this mount has exited, so the mount cannot outlive its daemon",
    "unmount it and mount it again, when programs can do without it",
)


class NotBegun(Exception):
    """This daemon cannot begin: its keeper has ended, or has been told the cause."""


class Takeover:
    """The link to the keeper, with the slots and the ledger.

    `generation` counts the daemons that this mount had before. `facts` is the ledger's table for the node.
    """

    def __init__(self) -> None:
        """Tells the keeper that this process is loaded, and blocks until the previous daemon is gone.

        Raises NotBegun.
        """
        self._channel = socket.socket(fileno=int(os.environ.pop(CHANNEL_VARIABLE)))
        self._channel.set_inheritable(False)
        send(self._channel, {"is": "loaded", "format": FORMAT})
        message, self._inherited = receive(self._channel)
        if not message:
            raise NotBegun
        self.watchdog_s: float | None = message["watchdog_s"]
        self._keeper_pid: int = message["pid"]
        self.lock = self._inherited.pop("lock", None)
        device = self._inherited.pop("device", None)
        self.is_successor = device is not None
        if self.is_successor and releases.is_old_keeper(self._keeper_pid):
            # `aspen restart` refuses this, but after a crash the keeper starts whatever pip has installed.
            self.report({"error": releases.OLD_MOUNT, "exit": _EXIT_SYSTEM})
            raise NotBegun
        self.is_keeper_gone = False
        names = [name for name in self._inherited if name.startswith(ports.PREFIX)]
        self.ports = ports.Ports({name: self._inherited.pop(name) for name in names})
        try:
            if self.is_successor:
                self._memory = self._inherited.pop("slots"), self._inherited.pop("ledger")
            else:
                self._memory = slots.create()
            self.slots = slots.Slots(*self._memory, device)
        except OSError as error:
            self.report({"error": _NO_MEMORY.format(error.strerror), "exit": _EXIT_SYSTEM})
            raise NotBegun from None
        self.ledger = self.slots.ledger
        self.facts = self.ledger.table("node")
        self.generation: int = self.facts.get("generation", -1) + 1
        self.follows_crash = self.is_successor and not self.facts.get("handed over")

    def begin_serving(self) -> None:
        """Records that this daemon is about to answer requests."""
        self.facts.update({"generation": self.generation, "handed over": False})
        if self.follows_crash:
            self.facts.update({"crashes": self.facts.get("crashes", 0) + 1, "crashed at": time.time_ns()})

    def handed_over(self) -> None:
        """Records that this daemon has left everything in order."""
        self.facts["handed over"] = True
        self.ledger.compact()

    def keeping(self, stays: Callable[[], bool], ending: Callable[[], None]) -> Keeping:
        """Returns what the FUSE session needs. It adds the keeper's part to `stays` and `ending`."""

        def end() -> None:
            ending()
            self.ending()

        connection = self.facts.get("connection")
        return Keeping(
            self.slots, self.follows_crash, connection, lambda: stays() and not self.is_keeper_gone, end
        )

    # --- `seams.Succession` ---

    def leave(self, name: str, descriptor: int) -> None:
        send(self._channel, {"is": "leaving"}, {name: descriptor})

    def take(self, name: str) -> int | None:
        return self._inherited.pop(name, None)

    # --- open files that the ledger must not have (`OpenFile.describe_privately`) ---

    def leave_files(self, described: Mapping[int | str, Any]) -> None:
        """Leaves them in memory that the keeper frees as soon as a successor is ready."""
        with open(linux.memfd_create("aspenfs-drafts"), "wb") as file:
            file.write(msgpack.packb((self.generation, described), unicode_errors="surrogateescape"))
            file.flush()
            self.leave("drafts", file.fileno())

    def take_files(self) -> Mapping[int | str, Any]:
        """Returns what the previous daemon has given to `leave_files`; nothing after a crash."""
        if (descriptor := self.take("drafts")) is None:
            return {}
        with open(descriptor, "rb") as file:
            file.seek(0)
            generation, drafts = msgpack.unpackb(
                file.read(), use_list=False, strict_map_key=False, unicode_errors="surrogateescape"
            )
        return drafts if generation == self.generation - 1 else {}  # else a daemon has served since

    # --- messages ---

    def serving(self, directory: StateDirectory, lock: int, connection: int | None) -> None:
        """Tells the keeper that the mount answers. The first daemon gives it what it has to hold."""
        if self.is_successor:
            send(self._channel, {"is": "serving"})
            return
        self.facts["connection"] = connection
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(str(directory.keeper_socket))
            listener.listen()
            _write_pid(directory.keeper_pid, self._keeper_pid)
            # Without a mount the keeper holds a descriptor on which nothing ever happens.
            if (device := tap.device()) < 0:
                device = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).detach()
            slots_memory, ledger_memory = self._memory
            descriptors = {
                "device": device,
                "lock": lock,
                "slots": slots_memory,
                "ledger": ledger_memory,
                "socket": listener.fileno(),
            }
            send(self._channel, {"is": "serving", "connection": connection}, descriptors)

    def report(self, report: ReadinessReport) -> None:
        """Tells the keeper that this daemon is ready, or why it has failed."""
        while self._inherited:  # what no feature has taken
            os.close(self._inherited.popitem()[1])
        send(self._channel, {"is": "reporting", "report": report})
        if report.get("ready"):
            self.ports.keep(self.leave)

    def report_waiting(self, text: str) -> None:
        """Tells the keeper why the start waits. The keeper of an earlier release ignores that."""
        send(self._channel, {"is": "waiting", "text": text})

    def notify(self, state: str) -> None:
        """Sends a message of sd_notify(3) through the keeper, which is the main process of a unit."""
        send(self._channel, {"is": "notifying", "state": state})

    def alive(self) -> None:
        send(self._channel, {"is": "alive"})

    def stopping(self) -> None:
        """Tells the keeper of a SIGTERM, which must end the mount even if this daemon is handing over."""
        send(self._channel, {"is": "stopping"})

    def ending(self) -> None:
        """Tells the keeper that the mount ends with this daemon."""
        send(self._channel, {"is": "ending"})

    async def listen(self, hand_over: Callable[[], None], keeper_gone: Callable[[], None]) -> None:
        """Calls `hand_over` when the keeper asks for it, and `keeper_gone` if the keeper ends."""
        while True:
            await trio.lowlevel.wait_readable(self._channel)
            message, _ = receive(self._channel)
            if not message:
                self.is_keeper_gone = True
                log.warning("%s", _KEEPER_GONE.cause)
                return keeper_gone()
            if message["do"] == "hand over":
                await self.ports.hand_over()
                hand_over()

    # --- status ---

    def figures(self) -> dict[str, int]:
        return {"takeovers": self.generation, "crashes": self.facts.get("crashes", 0)}

    def warnings(self) -> list[conditions.Finding]:
        """Returns a cause and advice for each warning."""
        findings = [_KEEPER_GONE] if self.is_keeper_gone else []
        if time.time_ns() - (crashed_ns := self.facts.get("crashed at", 0)) < _CRASH_WARNING_NS:
            cause = f"the daemon crashed or was killed, and a successor took over at {utc(crashed_ns)}"
            findings.append(
                conditions.DAEMON_CRASHED(
                    cause, "daemon.log has the cause; this warning clears after an hour"
                )
            )
        return findings


def _write_pid(path: Path, pid: int) -> None:
    try:
        path.write_text(f"{pid}\n", encoding="ascii")
    except OSError as error:  # a node must start on a full disk
        log.warning("%s: %s", path, error.strerror)
