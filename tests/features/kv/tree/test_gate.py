"""A change that does not meet the scope of a request in kv/ cannot change its answer."""

import random
from contextlib import suppress

from aspenfs import errors
from aspenfs.features.kv.tree.attributes import stamp
from aspenfs.state_machine import commands, scopes
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.types import delete, delete_range, merge, put, set_attributes
from aspenfs.vfs.values.paths import levels, path_of
from tests.support.trees.subject import KVSetup, run

LONG = b"x" * 300
PATHS = [b"a", b"a/b", b"a/b/c", b"a/c", b"a-b", b"a/%", b"a//b", b"/a", b"a/" + LONG, b"a/" + LONG + b"/b"]
PREFIXES = sorted({b"", *(level.directory for path in PATHS for level in levels(path + b"/"))})


def changes(draw: random.Random) -> list:
    key, other = (b"k/" + path for path in draw.sample(PATHS, 2))
    marker, number = b"d/" + draw.choice(PREFIXES), draw.randrange(1, 0o777)
    return draw.choices(
        [
            [put(key, b"%d" % number)],
            [delete(key)],
            [delete(key), put(other, b"renamed")],
            [delete_range(key, key + draw.choice((b"\0", b"0")))],
            [put(marker, b"", 0, {"mode": number})],
            [merge(marker, set_attributes(draw.choice((stamp(number), {"uid": number}))))],
            [delete(marker)],
        ],
        [4, 4, 2, 1, 1, 1, 5],
    )[0]


async def walk(kv: KVSetup, names: list[bytes]) -> list:
    """Returns the directory, the name and the attributes of each step, as far as the path leads."""
    parent, steps = kv.tree.root, []
    for name in names:
        try:
            steps.append((parent, name, await kv.tree.lookup(parent, name)))
        except errors.NotFound, errors.NotADirectory:
            return [*steps, (parent, name, None)]
        parent = steps[-1][2].ino
    return steps


def test_what_a_request_does_not_wait_for_leaves_its_answer_alone() -> None:
    async def test(kv: KVSetup) -> None:
        draw, gate, passed = random.Random(1), kv.tree.gate, [0, 0]
        for _ in range(3000):
            names = path_of(draw.choice(PATHS), is_directory=draw.random() < 0.2)
            before, operations = await walk(kv, names), changes(draw)
            parent, name, attr = before[-1]
            steps = [(one[0], one[1], one[2].ino) for one in before if one[2]]
            of_lookup, of_open = gate.of_lookup(parent, name), gate.of_path(steps, [attr.ino] if attr else [])
            changed = scopes.changed_by(Command(commands.TXN, 1, None, ((), operations, ())))
            await kv.store.txn([], operations)
            if of_lookup is not None and changed.isdisjoint(of_lookup):
                passed[0], found = passed[0] + 1, None
                with suppress(errors.NotFound):
                    found = await kv.tree.lookup(parent, name)
                assert found == attr, (names, operations)
            if of_open is not None and changed.isdisjoint(of_open):
                passed[1] += 1
                for above, part, old in before[: len(steps)]:
                    new = await kv.tree.lookup(above, part)
                    assert new == old if old is attr else new[:5] == old[:5], (names, operations)
        assert min(passed) > 1000

    run(test)


def test_an_open_waits_for_no_neighbour_that_is_written_made_or_removed() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.store.txn([], [put(b"k/implicit/key", b"")])
        await kv.mounted.mkdir(b"made")
        await kv.mounted.create(b"made/key", b"")
        changed, txn = set(), kv.store.txn

        async def recording(compares, then, **options):
            changed.update(scopes.changed_by(Command(commands.TXN, 1, None, ((), then, ()))))
            return await txn(compares, then, **options)

        kv.store.txn = recording
        for folder in (b"implicit", b"made"):
            await kv.mounted.create(folder + b"/a", b"1")
            await kv.mounted.append(folder + b"/a", b"2")
            await kv.mounted.rename(folder + b"/a", folder + b"/b")
            await kv.mounted.unlink(folder + b"/b")
            steps = [(parent, name, attr.ino) for parent, name, attr in await walk(kv, [folder, b"key"])]
            assert changed.isdisjoint(kv.tree.gate.of_path(steps, [steps[-1][2]]))

    run(test)
