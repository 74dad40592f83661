"""An end date ends access by the clock alone, and nothing lifts it by the way."""

from datetime import UTC
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.features.access.core.audit.names import ADMIN
from aspenfs.features.access.core.fields import show_time
from aspenfs.features.access.core.identity.end_dates import from_typed
from aspenfs.features.access.core.identity.names import UNIX
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.service.end_dates import EndDates
from tests.support.secrets.engines import run
from tests.support.secrets.people import ACCOUNT, Place, believing  # noqa: F401 - a fixture
from tests.support.wrong_clock import a_year_ahead

ANN = "identity/entity/name/ann"
DAY_MS = 86_400_000
NOW_NS = 1_893_456_000 * 10**9  # when 2030 begins


def in_days(at, days):
    return show_time(at.clock.time_ns() + days * DAY_MS * 10**6)


@pytest.mark.parametrize(
    ("typed", "until"),
    [
        ("2030-01-01", "2030-01-01T23:59:59Z"),
        ("2030-01-02 17:00:00 UTC", "2030-01-02T17:00:00Z"),
        ("2030-01-02 17:00+02:00", "2030-01-02T15:00:00Z"),
        (" 2w", "2030-01-15T00:00:00Z"),
    ],
)
def test_a_day_is_included_and_a_duration_counts_from_now(typed, until):
    assert from_typed(typed, NOW_NS, UTC) == until


@pytest.mark.parametrize("typed", ["", "0", "14", "6M", "friday", "2029-12-31", "9999-12-31", "9999999w"])
def test_an_unclear_or_past_date_is_refused(typed):
    with pytest.raises(errors.InvalidArgument):
        from_typed(typed, NOW_NS, UTC)


def test_access_ends_before_any_member_has_disabled_the_person():
    async def main():
        at = await Place().start()
        await at.entity("ann", (at.accessor, "ann"), (UNIX, "daemon"), policies="a", until=in_days(at, 1))
        login = await at.login("ann")
        assert await at.readable(login) == ["a"]
        assert not at.core.local.subject(ACCOUNT.uid).identity.person.is_disabled
        at.clock.advance_ms(DAY_MS)
        with pytest.raises(errors.AccessDenied, match="disabled"):
            await at.readable(login)
        await at.write("sys/seal")
        assert at.core.local.subject(ACCOUNT.uid).identity.person.is_disabled

    run(main)


def test_a_warning_precedes_the_recorded_end_and_only_a_new_date_lifts_it():
    async def main():
        async def warnings_after(days):
            at.clock.advance_ms(days * DAY_MS)
            await dates.look(at.core)
            return [one.cause for one in dates.warnings]

        at = await Place().start()
        at.core.acts.trails[ADMIN] = trail = Mock()
        dates = EndDates()
        ann = await at.entity("ann", (at.accessor, "ann"), until=in_days(at, 9))
        bob = await at.entity("bob", (at.accessor, "bob"), until=in_days(at, 10))
        await at.login("bob")
        own = CallerCredentials((await at.login("ann"))["client_token"])
        child = (await at("update", "auth/token/create", {}, caller=own)).auth
        with pytest.raises(errors.InvalidArgument, match="remove the end date"):
            await at.write("identity/entity/merge", from_entity_ids=[ann], to_entity_id=bob)
        assert await warnings_after(1) == []
        [warning] = await warnings_after(3)
        assert child["accessor"] in warning
        assert await warnings_after(5) == await warnings_after(0) == []
        assert [call.args[0].act for call in trail.offer.call_args_list] == ["identity.expire"]
        assert (await at.read(ANN))["disabled"]
        with pytest.raises(errors.InvalidArgument, match="first move"):
            await at.write(ANN, disabled=False)
        await at.write(ANN, disabled=False, until="", policies="a")
        assert await at.readable(child) == ["a"]

    run(main)


def test_a_member_whose_clock_is_ahead_disables_nobody():
    async def main():
        at = await Place().start()
        await at.entity("ann", until=in_days(at, 9))
        at.core.clock = a_year_ahead(at.clock)
        await EndDates().look(at.core)
        at.core.clock = at.clock
        assert not (await at.read(ANN))["disabled"]

    run(main)
