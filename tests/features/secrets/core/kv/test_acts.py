"""The writers in the rows of KV secrets."""

import json

from aspenfs.features.secrets.core.kv.acts import ERASURE_KEPT_NS, ERASURES
from aspenfs.state_machine import levels
from aspenfs.state_machine.history.attribution import Writer, WritingAs
from tests.features.secrets.core.kv.api import Kv
from tests.support.secrets.engines import run


def test_below_the_level_a_row_has_only_the_fields_that_older_releases_accept():
    async def main():
        kv = Kv()
        with WritingAs(Writer(person="ann")):
            await kv.write("a", {"n": 1})
            await kv("delete", "data/a")
        row = json.loads((await kv.place.storage.get("m/a")).value)
        assert [*row] == ["created_ns", "updated_ns", "current", "settings", "custom", "versions"]
        assert [*row["versions"]["1"]] == ["created_ns", "deletion_ns", "destroyed"]

    run(main)


def test_a_row_keeps_its_date_when_it_is_sealed_again_and_an_erasure_expires():
    async def main():
        kv = Kv()
        store, storage, clock, _ = kv.place
        await store.require_level(levels.WRITERS)
        with WritingAs(Writer(person="ann")):
            await kv.write("a", {"n": 1})
            await storage.commit({"m/a": (await storage.get("m/a")).value})  # as a rotation does
            assert list(storage.dates("m/")) == [[("m/a", clock.time_ns())]]
            await kv("delete", "metadata/a")
        for age_ns, count in ((ERASURE_KEPT_NS - 1, 1), (ERASURE_KEPT_NS + 1, 0)):
            await kv.engine.tidy(clock.time_ns() + age_ns)
            assert len(storage.names(ERASURES)) == count

    run(main)


def test_an_expired_version_keeps_its_value_unless_it_was_written_below_the_level():
    async def main():
        kv = Kv()
        store, storage, clock, _ = kv.place
        await kv("update", "config", {"delete_version_after": "1h"})
        await kv.write("earlier", {"n": 1})
        await storage.commit(dict.fromkeys(storage.walk("x/"), b""))  # as below level 11
        await store.require_level(levels.LOWEST_SERVED)
        await kv.write("later", {"n": 2})

        async def expire():
            clock.advance_ms(61 * 60_000)
            await kv.engine.tidy(clock.time_ns())
            assert await kv.read("later") is None
            assert not storage.names("x/")

        for _ in range(2):  # the lifetime begins anew with each undeletion
            await expire()
            version = (await kv("read", "metadata/later")).data["versions"]["1"]
            assert not version["destroyed"]
            assert (version["deleted_by"]["actor"], version["deleted_by"]["operation"]) == (
                "expiry",
                "delete",
            )
            for path in ("earlier", "later"):
                await kv("update", f"undelete/{path}", {"versions": [1]})
            assert (await kv.read("earlier"), await kv.read("later")) == (None, {"n": 2})
        await expire()
        await kv("update", "destroy/later", {"versions": [1]})
        assert not storage.names("d/")

    run(main)
