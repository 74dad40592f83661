"""The periodic maintenance of the secrets, beside other people's changes."""

import pytest

from aspenfs import errors
from aspenfs.access.core.logins.lockout import Lockouts
from aspenfs.access.core.maintenance import SecretsMaintenance
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run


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
