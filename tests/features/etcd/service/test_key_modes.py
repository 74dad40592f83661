"""The modes that etcd's API gives to keys, by the mount's options."""

from types import SimpleNamespace

import pytest
import trio

from aspenfs.control.command import Call
from aspenfs.features.etcd.service.methods import _txn_command
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import put
from tests.support.state_machine.subject import FakeClock, FakeEntropy


@pytest.mark.parametrize(
    ("certificate", "option", "modes"),
    [
        (None, None, [0o640, None]),
        ("a.crt", None, [0o640, 0o600]),
        ("a.crt", "keep", [0o640, None]),
        (None, "private", [0o600, 0o600]),
    ],
)
def test_the_modes_of_an_existing_and_a_new_key_below_feature_level_12(certificate, option, modes):
    store = MemoryStore(FakeClock(), FakeEntropy(), trio.Event)
    options = {"etcd_cert": certificate, "etcd_mode": option}
    command = _txn_command(SimpleNamespace(store=store, clock=FakeClock(), options=options))
    puts = [{"op": "put", "key": key, "value": b""} for key in (b"old", b"new")]
    trio.run(store.txn, [], [put(b"k/old", b"", 0, {"mode": 0o640})])
    trio.run(command.handler, Call({"then": puts}, bytes(16), 0, None, lambda: None))
    assert store.level < 12
    assert [store.get(key).attributes.get("mode") for key in (b"k/old", b"k/new")] == modes
