"""Whether a successor has the secrets open, and what it reports if not. The keys are in this process."""

import os
import socket

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs import errors
from aspenfs.crypto.age.keys import identity, secret_text
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.features.access.core.audit.records import NoAudit
from aspenfs.features.access.service.keyholder import handover
from aspenfs.features.access.service.keyholder.auto_unseal import AutoUnseal
from aspenfs.features.access.service.keyholder.frames import Descriptor
from aspenfs.features.access.service.keyholder.process import ProcessKeyHolder
from aspenfs.features.secrets.core.engines import SecretsCore
from aspenfs.host.system import SystemEntropy
from tests.support.secrets.cores import KeysHere, Secrets
from tests.support.trio_loop import in_trio


class Keys(KeysHere):
    def __init__(self):
        self.holder = ProcessKeyHolder(SystemEntropy())

    async def ask(self, method, *arguments):
        if arguments and isinstance(arguments[0], Descriptor):
            with socket.socket(fileno=os.dup(arguments[0].number)) as passed:
                return await super().ask(method, passed, *arguments[1:])
        return await super().ask(method, *arguments)

    async def end(self):
        self.holder.seal()


class Host(NoAudit):
    """The keeper, the ledger and the audit trail of one mount. `api` goes to its present daemon."""

    def __init__(self):
        self.api, self.table, self.left, self.records, self.is_full = Secrets(), {}, {}, [], False
        self.replace_daemon()

    def replace_daemon(self):
        api = self.api
        api.core = SecretsCore(
            store=api.store,
            keys=Keys(),
            clock=api.clock,
            entropy=SystemEntropy(),
            audit=self,
            inherited=self.table,
        )

    def leave(self, name, descriptor):
        self.left[name] = os.dup(descriptor)

    def take(self, name):
        return os.dup(self.left[name]) if name in self.left else None

    def check_room(self):
        if self.is_full:
            raise errors.NoSpace("full")

    def write(self, access):
        self.records.append((access.path, access.result))

    async def init(self):
        await self.api.init()
        await self.api("update", "secret/data/a", {"data": {"value": "one"}})
        return self

    async def value(self):
        return (await self.api("read", "secret/data/a")).data["data"]["value"]

    async def hand_over(self):
        await handover.hand_over(self.api.core, self)

    async def succeed(self, file=None):
        """Starts a successor, and returns its warning."""
        self.replace_daemon()
        core = self.api.core
        await handover.take_over(core, self, file)
        startup = handover.SecretsStartup(core.seal, file and AutoUnseal(core, core.store, file))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(startup.run)
            warning = await startup.ready()
            nursery.cancel_scope.cancel()
        while self.left:
            os.close(self.left.popitem()[1])
        return warning

    async def add_opener(self, path):
        text = secret_text(X25519Identity, bytes(range(32)))
        path.write_text(f"{text}\n")
        await self.api.core.seal.add_opener("boot", str(identity(text).recipient))
        return str(path)


@in_trio
async def test_the_key_survives_a_failed_successor_and_a_rotation_during_the_pause():
    host = await Host().init()
    other = Secrets(host.api.store)
    await other("update", "sys/unseal", {"key": host.api.shares[0]})
    await host.hand_over()
    host.replace_daemon()
    await handover.take_over(host.api.core, host, None)  # and then finds its port in use
    await other("update", "sys/rotate")
    await other("update", "secret/data/a", {"data": {"value": "two"}})
    assert await host.succeed() == ""
    assert host.records[-3:] == [("sys/handover", "ok"), ("sys/takeover", "ok"), ("sys/takeover", "ok")]
    assert await host.value() == "two"


@in_trio
async def test_a_seal_after_the_handover_holds_for_all_successors_even_with_a_file(tmp_path):
    host = await Host().init()
    file = await host.add_opener(tmp_path / "key")
    await host.hand_over()
    await host.api("update", "sys/seal")
    for _ in range(2):
        assert await host.succeed(file) == ""
        assert not host.api.core.seal.is_open


@in_trio
async def test_the_key_of_secrets_that_an_init_has_replaced_opens_nothing():
    host = Host()
    await host.api.init()
    await host.hand_over()
    await Secrets(host.api.store, SystemEntropy())("update", "sys/init", {"again": True})
    assert "aspen secrets unseal" in await host.succeed()
    assert host.records[-1] == ("sys/takeover", "AccessDenied")


@in_trio
async def test_a_message_of_an_unknown_format_leaves_them_sealed_with_one_warning(caplog):
    host = await Host().init()
    writing, reading = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with writing, reading:
        writing.send(b"\x02" + host.api.core.seal.keys.holder._root)
        host.leave("secrets", reading.fileno())
    assert "aspen secrets unseal" in await host.succeed()
    assert "format" in caplog.text
    assert await host.succeed() == ""


@in_trio
async def test_a_full_audit_trail_does_not_cost_the_keys():
    host = await Host().init()
    host.is_full = True
    await host.hand_over()
    await host.succeed()
    assert host.api.core.seal.is_open


@in_trio
async def test_after_a_crash_a_request_waits_until_the_file_has_opened_them(tmp_path):
    host = await Host().init()
    file = await host.add_opener(tmp_path / "key")
    host.replace_daemon()
    with pytest.raises(errors.Sealed):
        await host.value()
    host.api.core.seal.begin_takeover(trio.Event())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.value)
        await wait_all_tasks_blocked()
        await handover.take_over(host.api.core, host, file)


@in_trio
async def test_a_successor_voids_the_former_shares_once_the_new_ones_have_unsealed():
    host = await Host().init()
    api = host.api
    begun = await api("update", "sys/rekey/init", {"secret_shares": 1, "secret_threshold": 1})
    done = await api("update", "sys/rekey/update", {"key": api.shares[0], "nonce": begun.data["nonce"]})
    await api("update", "sys/seal")
    await api("update", "sys/unseal", {"key": done.data["keys"][0]})
    await host.hand_over()
    await host.succeed()
    assert api.core.seal.sets.former is not None
    await api.core.seal.sets.catch_up()
    assert api.core.seal.sets.former is None
