"""Files without a name, holes and copies, while other hosts do things."""

import os
import random

import pytest
import trio

from aspenfs import errors
from aspenfs.features.files.core.orphans import GRACE_ROUNDS
from aspenfs.limits import SESSION_TTL_MS
from aspenfs.vfs.tree import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, Attr, OpenFile
from tests.coherence.orphans import DATA, LONG_S, SEEDS, inodes, left_over
from tests.support.coherence.hosts import Host, Hosts, together, with_hosts
from tests.support.files.volumes import CALLER
from tests.support.sizes import sized
from tests.support.trees.subject import whole

MIB = 1 << 20


async def unnamed(host: Host, data: bytes = DATA) -> tuple[Attr, OpenFile]:
    attr, file = await host.tree.make_unnamed(1, 0o600, os.O_RDWR, CALLER)
    await file.write(0, data)
    await file.flush()
    return attr, file


@pytest.mark.parametrize("open_s", [0.0, 0.7, LONG_S])
@pytest.mark.parametrize("seed", range(5))
def test_a_file_without_a_name_stays_as_long_as_it_is_open(seed: int, open_s: float) -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        _, file = await unnamed(b)
        await trio.sleep(open_s)
        assert await whole(file) == DATA
        await file.release()
        await trio.sleep(4.0)
        assert inodes(hosts) == 1
        assert left_over(hosts) == []

    with_hosts(test, seed)


@pytest.mark.parametrize("delay_s", [0.0, 0.2, 0.4, 0.5, 0.6, 0.8, 1.0, 1.2, 5.0])
@pytest.mark.parametrize("seed", range(sized(2, long=5)))
def test_a_file_that_gets_its_name_late_lives_by_it_alone(seed: int, delay_s: float) -> None:
    """Also if its host is just about to hold it as an orphan."""

    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        attr, file = await unnamed(b)
        await trio.sleep(delay_s + hosts.random.uniform(0, 0.2))
        assert (await b.tree.link(attr.ino, 1, b"name")).nlink == 1
        await hosts.everywhere()
        assert await a.mounted.read(b"name") == DATA
        await trio.sleep(LONG_S)
        await file.release()
        await a.mounted.unlink(b"name")
        await trio.sleep(LONG_S)
        assert inodes(hosts) == 1
        assert left_over(hosts) == []

    with_hosts(test, seed)


@pytest.mark.parametrize("seed", range(20))
def test_a_file_that_gets_its_name_while_its_host_takes_hold_of_it_is_not_held(seed: int) -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        b.rounds = False
        attr, file = await unnamed(b)
        for _ in range(GRACE_ROUNDS):
            await b.tree.orphans.round()

        async def link() -> None:
            await trio.sleep(hosts.random.uniform(0, 0.004))
            await b.tree.link(attr.ino, 1, b"name")

        assert await together(b.tree.orphans.round, link) == [None, None]
        b.rounds = True
        await file.release()
        await trio.sleep(2.0)
        assert left_over(hosts) == []

    with_hosts(test, seed)


def test_a_file_without_a_name_goes_with_its_host() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        await unnamed(b)
        await trio.sleep(2)
        b.kill()
        await trio.sleep(5)
        assert inodes(hosts) == 2
        await trio.sleep(SESSION_TTL_MS / 1000 + 30)
        assert inodes(hosts) == 1
        assert left_over(hosts) == []

    with_hosts(test)


def test_a_file_whose_name_went_on_another_host_gets_no_new_one() -> None:
    """The kernel here still believes in the old one, and lets the call pass."""

    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        attr, file = await unnamed(b)
        await b.tree.link(attr.ino, 1, b"name")
        await hosts.everywhere()
        await a.mounted.unlink(b"name")
        await hosts.everywhere()
        with pytest.raises(errors.NotFound):
            await b.tree.link(attr.ino, 1, b"again")
        await file.release()

    with_hosts(test)


@pytest.mark.parametrize("seed", SEEDS)
def test_copies_and_holes_of_several_hosts_leave_a_sound_file(seed: int) -> None:
    """Each byte is of one of the writers, every host reads the same, and `run` checks the rows."""

    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        one = await a.mounted.create(b"one", b"1" * (3 * MIB))
        two = await a.mounted.create(b"two", b"2" * (3 * MIB))
        await hosts.everywhere()
        files = [
            [await host.tree.open(attr.ino, os.O_RDWR, CALLER) for attr in (one, two)] for host in (a, b, c)
        ]

        async def work(files: list[OpenFile], noise: random.Random) -> None:
            for _ in range(8):
                at, start = noise.randrange(2 * MIB), noise.randrange(2 * MIB)
                length = noise.choice((100, 5000, 70_000, MIB))
                source, target = noise.sample(files, 2)
                match noise.randrange(3):
                    case 0:
                        await source.copy(start, target, at, length, False)
                    case 1:
                        await target.allocate(FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, at, length, False)
                    case 2:
                        await target.write(at, b"3" * length)
            for file in files:
                await file.flush()

        for result in await together(
            *[lambda of=of: work(of, random.Random(hosts.random.random())) for of in files]
        ):
            assert result is None
        await hosts.everywhere()
        for at in range(2):
            contents = [await whole(some[at]) for some in files]
            assert contents[0] == contents[1] == contents[2]
            assert len(contents[0]) == 3 * MIB
            assert set(contents[0]) <= set(b"\x00123")
        for some in files:
            for file in some:
                await file.release()

    with_hosts(test, seed)


def test_a_birth_time_is_the_same_on_every_host() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        attr = await a.mounted.create(b"f", DATA)
        await hosts.everywhere()
        times = {host.tree.birth_time_ns(attr.ino) for host in (a, b, c)}
        assert len(times) == 1
        assert times != {0}

    with_hosts(test)
