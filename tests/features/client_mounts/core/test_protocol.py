"""The decoder of frames returns a call that a kernel could have caused, or raises ProtocolError."""

import inspect
import os
import random
from collections import Counter
from collections.abc import Iterator
from typing import Any

import msgpack
import pytest

from aspenfs import errors
from aspenfs.cluster.peers import frames
from aspenfs.features.client_mounts.core import protocol
from aspenfs.features.client_mounts.service.member.handlers.dispatch import HANDLERS
from aspenfs.features.client_mounts.tree import portable
from tests.support.sizes import sized

INODE, NAME, LOCK = (1, b"ticket"), b"name", (1, False, True, 0, 9, 7)
CALLS = {
    **dict.fromkeys(("lookup", "unlink", "rmdir"), (INODE, NAME)),
    **dict.fromkeys(("getattr", "readlink", "statfs", "listxattr"), (INODE,)),
    **dict.fromkeys(("mknod", "mkdir"), (INODE, NAME, 0o755)),
    **dict.fromkeys(("getxattr", "removexattr"), (INODE, b"user.a")),
    **dict.fromkeys(("write", "write_behind"), (1, 0, b"data", False)),
    **dict.fromkeys(("lock", "wait_for_lock", "unlock", "test_lock"), (1, LOCK)),
    **dict.fromkeys(("flush", "release", "discard", "load", "check_write"), (1,)),
    "store": (1, 2, ((0, b"x"),), (0o644, 1, 1, 1, 1, 1, 1), 5),
    **dict.fromkeys(("check_attributes", "setattr_behind"), (1, (0o644, 1, 1, 1, 1, 1, 1))),
    **dict.fromkeys(("read", "seek"), (1, 0, 3)),
    **dict.fromkeys(("sync", "detach"), ()),
    "lookup_all": (INODE, (NAME, NAME)),
    "listing": (INODE, 1, 1),
    "setattr": (INODE, (0o644, 1, 1, 1, 1, 1, 1)),
    "symlink": (INODE, NAME, b"../target"),
    "link": (INODE, INODE, NAME),
    "rename": (INODE, NAME, INODE, NAME, 0),
    "setxattr": (INODE, b"user.a", b"value"),
    "open": (INODE, 1, 0, True),
    "reopen": (INODE, 1, 0),
    "create": (INODE, NAME, 1, 0o644, 0),
    "allocate": (1, 0, 0, 9),
    "resize_draft": (1, 9),
    "copy": (1, 0, 2, 0, 9),
    "fsync": (1, True),
    "close_locks": (1, 1),
    "watch": (1, INODE, 1000, True),
    "unwatch": ((1, 2),),
    "writers": (((1, b"x", 5),),),
    "commit": ((1,),),
    "recover": (b"mount", 1, b"session"),
    "recover_slots": (b"mount", 1, b"session", (7,)),
    "restore_draft": (INODE, 1, 1, (b"data", True, 1, 1, 1, False)),
    "restore_directories": ((("table", "a/b", True),),),
    "keep": ((INODE,),),
    "renew": (1,),
    "settle": (1,),
    "reclaim": (1, (((1, (1, False, True, 0, 9, 1)),),)),
    "lock_sharers": ((1, 2),),
    "reclaimed": (),
    "wait_for_room": (),
    "forget": ((1, 2),),
}
WHOLE = [
    (1, name, arguments, () if name == protocol.LOCK_WAIT else ((1, NAME, 2),))
    for name, arguments in CALLS.items()
]
GREETING = (
    protocol.MAGIC,
    (protocol.VERSION,),
    *protocol.Attach(bytes(16), "token", "export", "host", "0.3.0"),
)


def decode(payload: bytes) -> protocol.WireCall:
    return protocol.check_call(frames.unpack(payload, protocol.ITEMS_MAX))


def wrong_values(value: Any) -> list[Any]:
    others = [one for one in (1, True, 1.0, "name", b"name", {"a": 1}, ((),)) if type(one) is not type(value)]
    names = [b"", b".", b"..", b"a/b", b"/", b"a\0", b"x" * 256]
    return others + (names if value == NAME else [])


def with_one_wrong(value: Any) -> Iterator[Any]:
    yield from wrong_values(value)
    for index, item in enumerate(value) if type(value) is tuple else ():
        yield from ((*value[:index], wrong, *value[index + 1 :]) for wrong in with_one_wrong(item))


def test_a_wrong_type_or_name_is_refused_in_each_place_of_each_call() -> None:
    assert CALLS.keys() == protocol.CALLS.keys()
    for call in (*WHOLE, (*WHOLE[0], (7, 7, (8,), 0o22), 1, (5, True, False))):
        assert decode(msgpack.packb(call)) == protocol.WireCall(*call)
        for wrong in (*with_one_wrong(call), (*call[:2], (*call[2], 0), call[3])):
            with pytest.raises(errors.ProtocolError):
                decode(msgpack.packb(wrong))


def test_each_handler_names_its_arguments_as_the_schema_does() -> None:
    for call in map(protocol.check_call, WHOLE):
        bound = inspect.signature(HANDLERS[call.name]).bind(None, *call.arguments)
        assert tuple(bound.arguments) == ("call", *call.arguments._fields)


def test_flags_keep_their_meaning_between_architectures() -> None:
    arm64 = type("arm64", (), {**vars(os), "O_TMPFILE": 0o20040000, "O_DIRECT": 0o200000})
    for own, on_wire in ((arm64.O_TMPFILE | 2, 0o20200002), (arm64.O_DSYNC, 0o10000)):
        given = protocol.CALLS["reopen"].named((INODE, 1, own | arm64.O_DIRECT))
        sent = portable.encode("reopen", given, arm64)
        assert (sent.flags, portable.decode("reopen", sent, int, arm64).flags) == (on_wire, own)


def test_damaged_frames_raise_nothing_but_a_refusal() -> None:
    chance, outcomes = random.Random(1), Counter[str]()
    for _ in range(sized(10_000, long=500_000)):
        whole = chance.choice([*WHOLE, GREETING, GREETING, GREETING])
        payload = bytearray(msgpack.packb(whole))
        for _ in range(chance.randint(1, 3)):
            at = chance.randrange(len(payload) + 1)
            payload[at : at + chance.randint(0, 2)] = chance.randbytes(chance.randint(0, 2))
        try:
            if whole is GREETING:
                protocol.check_attach(frames.unpack_greeting(bytes(payload)))
            else:
                call = decode(bytes(payload))
                assert protocol.weight(call.name, call.arguments, len(payload)) > 0
            outcomes["accepted"] += 1
        except errors.ProtocolError, errors.NotSupported:
            outcomes["refused"] += 1
    assert outcomes["refused"] > outcomes["accepted"] > 0


def test_the_words_of_a_greeting_cannot_forge_lines_or_steer_a_terminal() -> None:
    attach = protocol.check_attach(
        (*GREETING[:5], "a\n\x1b[2J b", "x" * 1000, "", (), b"", "of a later release")
    )
    assert (attach.host, attach.release) == ("a??[2J?b", "x" * 64)
