"""The periodic maintenance of the secrets, beside other people's changes."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.logins.lockout import Lockouts
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run
from tests.support.wrong_clock import a_year_ahead


@pytest.mark.parametrize("step", ["save", "tidy"])
@pytest.mark.parametrize("is_removed", [True, False])
def test_a_turn_fails_for_a_missing_row_only_if_its_mount_still_exists(monkeypatch, step, is_removed):
    async def main():
        api = await Secrets().init()
        await api("update", "sys/auth/userpass", {"type": "userpass"})

        async def overtaken(lockouts):
            if not is_removed:
                raise errors.NotFound("a row")
            await api("delete", "sys/auth/userpass")
            await lockouts.unlock("kim")  # any commit

        monkeypatch.setattr(Lockouts, step, overtaken)
        maintenance = SecretsMaintenance(api.core)
        if is_removed:
            assert await maintenance.take_turn()
        else:
            with pytest.raises(errors.NotFound):
                await maintenance.take_turn()

    run(main)


def test_a_member_whose_clock_is_ahead_ends_no_token_and_no_secret_id_and_rotates_no_key():
    async def main():
        api = await Secrets().init()
        token = (await api("update", "auth/token/create", {"ttl": "1h"})).auth["client_token"]
        await api("update", "sys/auth/approle", {"type": "approle"})
        await api("update", "auth/approle/role/app", {"secret_id_ttl": "1h"})
        await api("update", "auth/approle/role/app/secret-id")
        await api("update", "transit/keys/app", {"auto_rotate_period": "720h"})
        api.core.clock = a_year_ahead(api.clock)
        assert await SecretsMaintenance(api.core).take_turn()
        api.core.clock = api.clock
        assert not await SecretsMaintenance(api.core).take_turn()  # the turn has the true time
        assert (await api("read", "auth/token/lookup-self", token=token)).data
        assert (await api("list", "auth/approle/role/app/secret-id")).data["keys"]
        assert (await api("read", "transit/keys/app")).data["latest_version"] == 1

    run(main)
