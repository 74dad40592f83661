"""The files of changes: recorded by the stock client, damaged, and too large."""

import struct
from contextlib import suppress
from random import Random

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.core.refcounted_chunks import no_pause
from aspenfs.features.forge.pijul import change_file
from tests.support.forge.pijul import (
    ADD,
    AGAIN,
    AMENDED,
    EDIT,
    RECORDED,
    SQUASHED,
    first_section,
    made_up,
    packed,
)
from tests.support.sizes import sized


async def verified(sample):
    async def read(offset, size):
        assert 0 <= offset <= offset + size <= len(sample.data)
        return sample.data[offset : offset + size]

    return await change_file.verify(sample.name, read, len(sample.data), no_pause)


def damaged(dice, data):
    at, some = dice.randrange(dice.choice((56, len(data)))), dice.randbytes(dice.randint(1, 8))
    before, after = data[:at], data[at:]
    flipped = bytes([after[0] ^ 1 << dice.randrange(8)]) + after[1:]
    return before + dice.choice((b"", flipped, some + after, some + after[len(some) :], after[len(some) :]))


def with_table(sample, place, number):
    data = bytearray(sample.data)
    struct.pack_into("<Q", data, 8 * place, number)
    return sample._replace(data=bytes(data))


def test_a_header_has_what_the_client_has_recorded():
    change = trio.run(verified, SQUASHED)
    assert (change.message, change.dependencies) == ("Edit a at once", (ADD.name,))
    assert change.replaces == (EDIT.name, AMENDED.name, AGAIN.name)
    assert change.author.startswith("AAAAC3Nza")
    assert change.time.startswith("20")


@pytest.mark.parametrize("version", [4, 6])
def test_texts_become_one_harmless_line(version):
    change = trio.run(verified, made_up("a\tb\x1b[2J\nc", version=version))
    assert (change.message, change.author) == ("a b [2J", "Ann")


@pytest.mark.parametrize("seed", range(sized(2, long=40)))
def test_a_damaged_file_is_refused_unless_all_that_is_hashed_is_intact(seed):
    async def main():
        dice, refused = Random(seed), 0
        for _ in range(1000):
            sample = dice.choice(RECORDED)
            try:
                found = await verified(sample._replace(data=damaged(dice, sample.data)))
                assert found == await verified(sample)
            except errors.InvalidArgument, errors.TooLarge:
                refused += 1
            with suppress(errors.InvalidArgument):  # a damaged header with the right hash
                await verified(packed(damaged(dice, first_section(needs=[ADD], replaces=[EDIT]))))
        assert refused > 980

    trio.run(main)


@pytest.mark.parametrize(
    ("sample", "cause"),
    [
        (ADD._replace(hash=EDIT.hash), "its hash is not"),
        (packed(first_section(contents=b"one"), contents=b"two"), "contents do not match"),
        (ADD._replace(data=ADD.data[:-1]), "do not match the file's length"),
        (ADD._replace(data=ADD.data[:-1] + b"x"), "has no seek table"),
        (ADD._replace(data=ADD.data[:-13] + b"sum?" + ADD.data[-9:]), "does not match its frames"),
        (with_table(ADD, 0, 7), "format 7"),
        (with_table(ADD, 5, change_file.DECOMPRESSED_BYTES_MAX), "after decompression"),
        (with_table(made_up(contents=bytes(4 << 20)), 5, 10), "longer than its declared size"),
        (with_table(made_up(contents=b"short"), 5, 10), "truncated"),
        (made_up("m" * change_file.HEADER_BYTES_MAX), "texts and dependencies"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_refusal_names_its_cause(sample, cause):
    with pytest.raises((errors.InvalidArgument, errors.TooLarge), match=cause):
        trio.run(verified, sample)
