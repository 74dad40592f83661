"""import/PATH of KV version 2: secrets of another system, with numbers, times and states of versions."""

from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.access.core.fields import show_time
from aspenfs.features.access.core.request import CallerIdentity
from tests.features.secrets.core.kv.api import METADATA, VALUES, VERSIONS, Kv
from tests.support.secrets.engines import ask, run


async def take(kv: Kv, metadata: dict[str, Any] = METADATA, **given: Any) -> Any:
    response = await kv("update", "import/app/db", {"metadata": metadata, **given})
    assert response.data is not None
    return response.data


def but(number: str, **changes: Any) -> dict[str, Any]:
    """METADATA with one version that is different."""
    return {**METADATA, "versions": {**VERSIONS, number: {**VERSIONS[number], **changes}}}


def test_versions_keep_their_numbers_times_and_states() -> None:
    async def main() -> None:
        kv = Kv()
        assert await take(kv) == {"missing": [6, 3], "differs": [], "changed": False}
        with pytest.raises(errors.NotFound):
            await kv("read", "metadata/app/db")
        assert await take(kv, data=VALUES) == {"missing": [], "differs": [], "changed": True}
        shown = (await kv("read", "metadata/app/db")).data
        destroyed = {**VERSIONS["4"], "destroyed": True}  # its value could not be read there
        assert shown == {**METADATA, "versions": {**VERSIONS, "4": destroyed}}
        assert await kv.read("app/db") == {"value": "six"}
        assert await kv.read("app/db", 3) == {"n": 3}
        assert kv.rows() == 2
        assert await kv.write("app/db", {"n": 7}, cas=6) == 7

    run(main)


def test_what_was_interrupted_goes_on_and_what_is_there_stays() -> None:
    async def main() -> None:
        kv = Kv()
        assert await take(kv, data={"6": VALUES["6"]}) == {"missing": [3], "differs": [], "changed": True}
        assert await kv.read("app/db") == {"value": "six"}
        assert (await take(kv))["missing"] == [3]
        assert (await take(kv, data=VALUES))["changed"]
        revision = kv.place.store.revision
        assert await take(kv, data=VALUES) == {"missing": [], "differs": [], "changed": False}
        assert kv.place.store.revision == revision

    run(main)


def test_versions_that_were_written_there_since_are_added() -> None:
    async def main() -> None:
        kv = Kv()
        older = {number: VERSIONS[number] for number in "345"}
        await take(kv, {**METADATA, "current_version": 5, "versions": older}, data=VALUES)
        pruned = {number: VERSIONS[number] for number in "456"}
        assert (await take(kv, {**METADATA, "versions": pruned}, data=VALUES))["changed"]
        assert await kv.read("app/db", 3) == {"n": 3}
        assert await kv.read("app/db") == {"value": "six"}

    run(main)


@pytest.mark.parametrize(
    ("there", "why"),
    [
        (but("3", created_time="2020-01-03T00:00:00.123456788Z"), "version 3 differs from the source's"),
        (
            but("3", deletion_time="2020-03-01T00:00:00Z"),
            "version 3 is deleted in the source, but readable here",
        ),
        (but("6", destroyed=True), "version 6 is destroyed in the source, but readable here"),
        (but("4", deletion_time=""), "version 4 is readable in the source, but destroyed here"),
        ({**METADATA, "max_versions": 5}, "its settings differ from the source's"),
        ({**METADATA, "custom_metadata": None}, "its custom metadata differs from the source's"),
        (
            {**METADATA, "current_version": 5, "versions": {number: VERSIONS[number] for number in "345"}},
            "version 6 exists only here",
        ),
    ],
)
def test_what_differs_is_left_alone_unless_it_may_be_overwritten(there: dict[str, Any], why: str) -> None:
    async def main() -> None:
        kv = Kv()
        await take(kv, data=VALUES)
        revision = kv.place.store.revision
        values = {number: {"new": number} for number in "3456"}
        assert await take(kv, there, data=values) == {"missing": [], "differs": [why], "changed": False}
        looked = await take(kv, there, data=values, overwrite=True, dry_run=True)
        assert (looked["differs"], looked["changed"]) == ([why], False)
        assert kv.place.store.revision == revision
        assert (await take(kv, there, data=values, overwrite=True))["changed"]
        assert (await take(kv, there))["differs"] == []
        versions = there["versions"]
        readable = [
            number
            for number in versions
            if not versions[number]["destroyed"] and not versions[number]["deletion_time"]
        ]
        for number in readable:
            await kv.read("app/db", int(number))
        kept = (
            why == "version 3 is deleted in the source, but readable here"
        )  # so that it can be brought back
        assert kv.rows() == len(readable) + kept

    run(main)


def test_a_version_that_will_end_ends_here_too() -> None:
    async def main() -> None:
        kv = Kv()
        ends_ns = kv.place.clock.time_ns() + 10**9
        await take(kv, but("3", deletion_time=show_time(ends_ns)), data=VALUES)
        await kv.engine.tidy(ends_ns - 1)
        assert await kv.read("app/db", 3) is not None
        kv.place.clock.advance_ms(2_000)
        await kv.engine.tidy(ends_ns)
        assert (await kv.read("app/db", 3), kv.place.storage.names("x/")) == (None, [])
        assert (await take(kv, but("3", deletion_time=show_time(ends_ns))))["differs"] == []

    run(main)


def test_only_root_imports() -> None:
    async def main() -> None:
        kv = Kv()
        who = CallerIdentity(name="uid 1", policies=("default", "admin"))
        with pytest.raises(errors.AccessDenied):
            await ask(kv.engine, "update", "import/a", {"metadata": METADATA, "data": VALUES}, who)

    run(main)


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ({}, "no metadata provided"),
        ({"metadata": {"versions": [1]}}, "versions: must be an object"),
        ({"metadata": {"versions": {"x": {}}}}, "versions: 'x' is not a whole number"),
        ({"metadata": {"versions": {"0": {}}}}, "versions: '0': the key must be a version number"),
        ({"metadata": {"versions": {"1": {}}}}, "versions: 1: missing created_time"),
        (
            {"metadata": {"versions": {"1": {"created_time": "yesterday"}}}},
            "'yesterday' is not a time",
        ),
        ({"metadata": {"versions": {"1": {"created_time": "2020-13-01T00:00:00Z"}}}}, "created_time: "),
        ({"metadata": {**METADATA, "current_version": 9}}, "current_version: must be the newest version"),
        ({"metadata": METADATA, "data": [1]}, "data: must be an object"),
        ({"metadata": METADATA, "data": {"6": "text"}}, "6: must be an object"),
    ],
)
def test_bad_input_is_named_and_changes_nothing(data: dict[str, Any], cause: str) -> None:
    async def main() -> None:
        kv = Kv()
        with pytest.raises(errors.InvalidArgument) as caught:
            await kv("update", "import/a", data)
        assert cause in str(caught.value)
        assert kv.place.store.revision == 0

    run(main)
