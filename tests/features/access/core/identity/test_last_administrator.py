"""Only the last administrator's own login is kept from demoting her."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.identity.built_in import ADMINISTRATORS, ADMINISTRATORS_POLICY
from aspenfs.features.access.core.router import CallerCredentials
from tests.support.secrets.engines import run
from tests.support.secrets.people import Place, believing  # noqa: F401 - a fixture

GROUP = f"identity/group/name/{ADMINISTRATORS}"


def test_she_needs_an_enabled_successor_to_step_down_but_not_to_disable_herself():
    async def main():
        at = await Place().start()
        await at.write(f"sys/policy/{ADMINISTRATORS}", policy=ADMINISTRATORS_POLICY)
        ann = await at.entity("ann", (at.accessor, "ann"))
        bob = await at.entity("bob", disabled=True)
        await at.group(ADMINISTRATORS, policies=ADMINISTRATORS, member_entity_ids=[ann, bob])
        own = CallerCredentials((await at.login("ann"))["client_token"])
        step_down = "update", "identity/group/edit", {"name": ADMINISTRATORS, "remove_ids": [ann]}
        for request in (step_down, ("update", GROUP, {"policies": "a"}), ("delete", GROUP, {})):
            with pytest.raises(errors.InvalidArgument, match="last administrator"):
                await at(*request, caller=own)

        await at.write("identity/entity/name/bob", disabled=False)
        await at(*step_down, caller=own)
        await at.write(GROUP, member_entity_ids=[])  # root removes the last one
        await at.write(GROUP, member_entity_ids=[ann])
        await at("update", "identity/entity/name/ann", {"disabled": True}, caller=own)

    run(main)
