"""The events of changes that were accepted ahead of the log."""

from pathlib import Path

import trio

from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.core.stream import EventStream
from aspenfs.features.files.service import events
from tests.support.coherence.hosts import Hosts, run


def test_each_change_keeps_its_event_and_its_path(tmp_path: Path) -> None:
    async def test(hosts: Hosts) -> None:
        host = await hosts.host(1, mode="nowsync")
        store, files = host.store, host.mounted
        decoders = [events.decoder(store, tmp_path)]
        stream = EventStream(store, hosts.clock, "demo", decoders, trio.lowlevel.checkpoint)
        await files.mkdir(b"d")
        start, before = await stream.join(), store.ahead.position
        await files.create(b"d/a", b"data")
        await files.rename(b"d/a", b"d/b")
        await files.unlink(b"d/b")
        await store.committed()
        await files.rename(b"d", b"later")  # not committed when the names are indexed
        assert (store.ahead.settled, store.ahead.position) == (before + 4, before + 5)
        page = await stream.read(start, EventSelection())
        assert [(event.type, event.subject) for event in page.events] == [
            ("files.create", "files/d/a"),
            ("files.write", "files/d/a"),
            ("files.rename", "files/d/b"),
            ("files.unlink", "files/d/b"),
        ]

    run(test)
