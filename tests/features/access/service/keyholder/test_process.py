"""The process with the keys: what others can get of it, and how it ends."""

import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.access.core.seal.keyring import KEY_BYTES, SALT_BYTES
from aspenfs.features.access.service.keyholder.client import BATCH_KEYS_MAX, KeyProcess
from aspenfs.features.access.service.keyholder.frames import Descriptor
from aspenfs.host import linux
from tests.support.waiting import DEADLINE_S

ROOT = Path(__file__).parents[5]
NOBODY = 65534


async def founded() -> tuple[KeyProcess, int]:
    keys = KeyProcess()
    await keys.ask("found", 1, 1)
    assert keys._process is not None
    return keys, keys._process.pid


def shown(pid: int, name: str) -> str:
    """A file of /proc; "" if the process has ended."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text()
    except FileNotFoundError:
        return ""


def test_its_memory_is_never_on_a_disk() -> None:
    async def main() -> None:
        keys, pid = await founded()
        sizes = dict(re.findall(r"^(Vm\w+):\s+(\d+) kB", shown(pid, "status"), re.MULTILINE))
        assert int(sizes["VmLck"]) > 0.99 * int(sizes["VmRSS"])  # all but the kernel's own pages in it
        assert re.search(r"^Max core file size +0 +0 ", shown(pid, "limits"), re.MULTILINE)
        await keys.end()

    trio.run(main)


def writable_mappings(pid: int) -> list[tuple[bytes, bool]]:
    """Returns the content of each writable mapping of a process, and whether it is locked."""
    found = re.findall(r"^(\w+)-(\w+) rw.*?^VmFlags:(.*?)$", shown(pid, "smaps"), re.MULTILINE | re.DOTALL)
    with open(f"/proc/{pid}/mem", "rb") as memory:
        return [
            (os.pread(memory.fileno(), int(end, 16) - int(start, 16), int(start, 16)), "lo" in flags.split())
            for start, end, flags in found
        ]


@pytest.mark.needs("root", "tracing")
def test_its_keys_lie_in_locked_memory_also_after_it_has_grown() -> None:
    async def main() -> None:
        keys, pid = await founded()
        await keys.ask("derive", [(keys.term, bytes(SALT_BYTES))] * 50_000)  # which needs new mappings
        theirs, ours = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs, ours:
            await keys.ask("hand_over", Descriptor(theirs.fileno()))
            root_key = ours.recv(1 + KEY_BYTES)[1:]
        mappings = writable_mappings(pid)
        await keys.end()
        assert {is_locked for content, is_locked in mappings if root_key in content} == {True}
        assert all(is_locked for _, is_locked in mappings)

    trio.run(main)


def test_it_loads_neither_the_router_nor_the_store() -> None:
    script = "import sys, aspenfs.features.access.service.keyholder.process; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", script], cwd=ROOT, text=True).split()
    assert not {"aspenfs.features.access.core.router", "aspenfs.state_machine.store", "trio"} & set(modules)


# Run as a user without privileges: root may read everything.
LOOK = """
import json, trio
from tests.features.access.service.keyholder.test_process import founded

def reads(path):
    try:
        with open(path, "rb") as file:
            return bool(file.read(1)) or True
    except PermissionError:
        return False

async def main():
    keys, pid = await founded()
    print(json.dumps({name: reads(f"/proc/{pid}/{name}") for name in ("environ", "mem", "maps", "status")}))
    await keys.end()

trio.run(main)
"""


@pytest.mark.needs("root")
def test_other_processes_of_the_same_user_cannot_look_into_it() -> None:
    done = subprocess.run(
        [sys.executable, "-c", LOOK],
        cwd=ROOT,
        user=NOBODY,
        group=NOBODY,
        extra_groups=[],
        env={"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert not done.returncode, done.stderr
    assert json.loads(done.stdout) == {"environ": False, "mem": False, "maps": False, "status": True}


def test_the_key_process_ends_with_its_keys_when_the_daemon_seals() -> None:
    async def main() -> None:
        keys, pid = await founded()
        assert keys.term == 1
        await keys.end()
        assert not shown(pid, "status")
        assert keys.term == 0
        with pytest.raises(errors.Sealed):
            await keys.ask("derive", [(1, bytes(24))])  # of a new process
        await keys.end()

    trio.run(main)


@pytest.mark.parametrize("steps", range(1, 8))
def test_a_request_that_a_seal_overtakes_is_refused(steps: int) -> None:
    async def ask(keys: KeyProcess) -> None:
        with pytest.raises(errors.Sealed):
            await keys.ask("derive", [(1, bytes(24))])

    async def main() -> None:
        keys, pid = await founded()
        os.kill(pid, signal.SIGSTOP)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, keys)
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            await keys.end()
        assert keys.term == 0
        await keys.end()

    trio.run(main)


HOLD = """
import trio
import trio.testing
from tests.features.access.service.keyholder.test_process import founded

async def main():
    print((await founded())[1], flush=True)
    await trio.sleep_forever()

trio.run(main)
"""


def test_the_key_process_ends_when_the_daemon_is_killed() -> None:
    daemon = subprocess.Popen(
        [sys.executable, "-c", HOLD],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert daemon.stdout is not None
    pid = int(daemon.stdout.readline())
    process = linux.pidfd_open(pid)
    daemon.kill()
    daemon.communicate()
    assert select.select([process], [], [], 20)[0], "it goes on without its daemon"
    os.close(process)


@pytest.mark.parametrize("nonsense", ["terms", "_open", "__init__", "found"])
def test_an_error_there_shows_no_key_and_seals_at_worst(
    nonsense: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A share that comes where a number belongs must not come back in any text."""
    share: Any = "c4n4ry" * 6

    async def main() -> None:
        keys, _ = await founded()
        with pytest.raises(errors.AspenError) as raised:
            await keys.ask(nonsense, share, share, share)
        assert share not in repr(raised.value)
        assert raised.value.__context__ is None or share not in repr(raised.value.__context__)
        await keys.end()

    trio.run(main)
    assert share not in caplog.text


def test_a_term_that_the_keyring_lacks_is_reported_as_damage() -> None:
    async def main() -> None:
        keys, _ = await founded()
        try:
            with pytest.raises(errors.Corrupt):
                await keys.ask("derive", [(99, bytes(16))])
        finally:
            await keys.end()

    trio.run(main)


def test_waiting_callers_share_an_exchange_but_no_key_failure_or_cancellation() -> None:
    first, second, lacking = [(1, b"a")], [(1, b"b"), (1, b"c")], [(99, b"d")]
    large = [(1, b"e")] * BATCH_KEYS_MAX

    async def together(keys: Any, *calls: Any, cancels_first: bool = False) -> tuple[list[Any], int]:
        """Returns the calls' results, and the number of exchanges."""
        results, scopes = [None] * len(calls), [trio.CancelScope() for _ in calls]

        async def derive(at: int) -> None:
            with scopes[at], suppress(errors.Corrupt):
                results[at] = await keys.ask("derive", calls[at])

        with mock.patch.object(keys, "_exchange", wraps=keys._exchange) as exchange:
            async with trio.open_nursery() as nursery, keys._turn:
                for at in range(len(calls)):
                    nursery.start_soon(derive, at)
                    await trio.testing.wait_all_tasks_blocked()
                if cancels_first:
                    scopes[0].cancel()
        return results, exchange.call_count

    async def main() -> None:
        keys, _ = await founded()
        try:
            with trio.fail_after(30):
                one, two, many = [await keys.ask("derive", wanted) for wanted in (first, second, large)]
                assert await together(keys, first, second, first) == ([one, two, one], 1)
                assert await together(keys, first, large, second) == ([one, many, two], 2)
                assert (await together(keys, first, lacking, second))[0] == [one, None, two]
                assert await together(keys, first, second, cancels_first=True) == ([None, two], 1)
                assert await together(keys, second, first) == ([two, one], 1)
        finally:
            await keys.end()

    trio.run(main)


def test_a_process_that_dies_at_its_start_leaves_the_node_sealed(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(sys, "executable", "false")
    keys = KeyProcess()
    with pytest.raises(errors.Sealed):
        trio.run(keys.ask, "found", 1, 1)
    assert keys._process is None
    assert "has exited" in caplog.text


def test_a_process_that_does_not_answer_is_ended() -> None:
    clock = trio.testing.MockClock()

    async def main() -> None:
        keys, pid = await founded()
        os.kill(pid, signal.SIGSTOP)
        await trio.to_thread.run_sync(os.waitid, os.P_PID, pid, os.WSTOPPED)
        clock.autojump_threshold = 0
        with pytest.raises(errors.Sealed, match="does not respond"):
            await keys.ask("forget_shares")
        assert (keys.term, shown(pid, "status")) == (0, "")

    trio.run(main, clock=clock)
