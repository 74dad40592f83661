"""Keys as a directory. Paging is tested through the storage (`test_storage.py`)."""

from collections.abc import Iterator

import pytest

from aspenfs.features.access.core.listing import names_below
from aspenfs.state_machine.types import Record, put
from tests.support.secrets.engines import bench, run


def test_a_listing_reads_one_key_for_each_name_and_skips_what_is_no_text(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        store = bench().store
        keys = [b"k/a/1", b"k/a/2", b"k/b\xff/1", b"k/b\xff/2", b"k/c", b"k/d"]
        await store.txn([], [put(key, b"") for key in keys])
        scan, read = store.scan, []

        def watched(start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
            for row in scan(start, end):
                read.append(row[0])
                yield row

        monkeypatch.setattr(store, "scan", watched)
        assert names_below(store, b"k/", "", 2) == ["a/", "c"]
        assert read == [b"k/a/1", b"k/b\xff/1", b"k/c"]

    run(main)
