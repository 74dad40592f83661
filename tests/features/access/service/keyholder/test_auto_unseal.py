"""`unseal=FILE`: when the mount is ready, and what is reported if the file does not open the secrets."""

import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest.mock import patch

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.crypto.age.keys import identity, secret_text
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.service.keyholder.auto_unseal import AutoUnseal
from aspenfs.features.access.service.keyholder.client import KeyProcess
from aspenfs.features.access.service.keyholder.files import FileKeyHolder
from aspenfs.features.access.service.keyholder.seal_watch import follow_root_key
from aspenfs.host.system import SystemEntropy
from aspenfs.limits import UNSEAL_MAJORITY_S
from tests.support.secrets.cores import KeysHere, Secrets


class FileKeys(KeysHere):
    def __init__(self):
        self.holder = FileKeyHolder(SystemEntropy())

    async def end(self):
        self.holder = FileKeyHolder(SystemEntropy())


class Host:
    """A sealed node with an opener in `key`; it reaches a majority from `majority_at_s` on."""

    def __init__(self, key: Path):
        self.secrets, self.key, self.majority_at_s = Secrets(), key, 0.0
        self.seal = self.secrets.core.seal
        self.seal.keys = FileKeys()
        self.unseal = AutoUnseal(self.secrets.core, self, str(key))

    async def make_secrets(self):
        await self.secrets.init()
        text = secret_text(X25519Identity, bytes(range(32)))
        self.key.write_text(f"{text}\n")
        await self.seal.add_opener("boot", str(identity(text).recipient))
        await self.seal.seal()

    def is_current(self):
        return trio.current_time() >= self.majority_at_s

    async def barrier(self):
        if trio.current_time() < self.majority_at_s:
            await trio.sleep(1)
            raise errors.NoQuorum("cut off")


@pytest.fixture
def run(tmp_path: Path) -> Callable[[Callable[[Host, trio.Nursery], Awaitable[None]]], None]:
    async def main(case):
        # Virtual time cannot wait for a thread.
        with trio.fail_after(1000), patch("trio.to_thread.run_sync", side_effect=lambda work, **_: work()):
            async with trio.open_nursery() as nursery:
                await case(Host(tmp_path / "key"), nursery)
                nursery.cancel_scope.cancel()

    return lambda case: trio.run(main, case, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(("majority_at_s", "ready_at_s"), [(0, 0), (12, 12), (500, UNSEAL_MAJORITY_S)])
def test_the_mount_is_ready_with_open_secrets_and_waits_30_s_for_a_majority(run, majority_at_s, ready_at_s):
    async def case(host, nursery):
        await host.make_secrets()
        host.majority_at_s = majority_at_s
        nursery.start_soon(host.unseal.run)
        warning = await host.unseal.ready()
        assert host.seal.is_open
        assert trio.current_time() == pytest.approx(ready_at_s, abs=1.2)
        assert ("no quorum" in warning) == (majority_at_s > ready_at_s)
        assert host.unseal.problem() is None
        await trio.sleep(majority_at_s)
        assert await host.unseal.ready() == "", "a boot asks only once it has a quorum"

    run(case)


def test_a_file_that_comes_late_is_a_problem_until_then_and_does_not_undo_a_seal(run):
    async def case(host, nursery):
        await host.make_secrets()
        aside = host.key.rename(host.key.with_name("aside"))
        nursery.start_soon(host.unseal.run)
        assert "No such file" in await host.unseal.ready()
        await trio.sleep(100)
        assert f"unseal={host.key} has failed" in host.unseal.problem().cause
        assert host.unseal.figures() == {"unseal_failed": 1}
        aside.rename(host.key)
        await trio.sleep(2)
        assert host.seal.is_open
        await host.seal.seal()
        host.key.touch()
        await trio.sleep(100)
        assert not host.seal.is_open
        assert host.unseal.figures() == {"unseal_failed": 0}

    run(case)


def test_without_secrets_the_advice_is_to_make_them_once_a_majority_answers(run):
    async def case(host, nursery):
        host.majority_at_s = 100
        nursery.start_soon(host.unseal.run)
        assert "start the other nodes" in await host.unseal.ready()
        await trio.sleep(100)
        assert "aspen secrets init" in host.unseal.problem().advice

    run(case)


def test_a_file_on_a_disk_that_hangs_does_not_hold_the_mount_up(run):
    async def case(host, nursery):
        await host.make_secrets()
        with patch("trio.to_thread.run_sync", lambda *_, **__: trio.Event().wait()):
            nursery.start_soon(host.unseal.run)
            assert "does not respond" in await host.unseal.ready()

    run(case)


def test_a_file_that_is_lost_while_the_secrets_are_open_is_only_a_warning(run):
    async def case(host, nursery):
        await host.make_secrets()
        await host.unseal.run()
        host.key.unlink()
        await host.unseal.check()
        assert ("No such file" in host.seal.file_warning, host.unseal.problem()) == (True, None)

    run(case)


@pytest.mark.parametrize("is_asked", [False, True])
def test_the_file_unseals_again_after_the_key_process_was_killed(tmp_path, is_asked):
    async def main():
        host, unsealed = Host(tmp_path / "key"), trio.Event()
        host.seal.keys = keys = KeyProcess()
        await host.make_secrets()
        await host.unseal.run()
        host.seal.on_unsealed.append(unsealed.set)
        keys._process.kill()
        await trio.to_thread.run_sync(os.waitid, os.P_PID, keys._process.pid, os.WEXITED | os.WNOWAIT)
        if is_asked:
            with pytest.raises(errors.Sealed):
                await host.seal.terms()
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(follow_root_key, host.secrets.core, str(host.key))
                await unsealed.wait()
                nursery.cancel_scope.cancel()
        await host.secrets("update", "secret/data/a", {"data": {"value": "one"}})
        await keys.end()

    trio.run(main)


@pytest.mark.parametrize("is_noticed", [False, True])
def test_root_seals_after_the_key_process_was_killed_and_the_file_does_not_undo_that(tmp_path, is_noticed):
    async def main():
        host = Host(tmp_path / "key")
        host.seal.keys = keys = KeyProcess()
        await host.make_secrets()
        await host.unseal.run()
        keys._process.kill()
        await trio.to_thread.run_sync(os.waitid, os.P_PID, keys._process.pid, os.WEXITED | os.WNOWAIT)
        if is_noticed:
            assert await host.seal.notice_loss()
            for caller in (CallerCredentials(uid=1000, gid=1000), CallerCredentials("token", 0, 0)):
                with pytest.raises(errors.Sealed):
                    await host.secrets("update", "sys/seal", caller=caller)
        await host.secrets("update", "sys/seal")
        await host.unseal.run()
        assert (host.seal.is_open, host.seal.is_sealed_by_request) == (False, True)

    trio.run(main)
