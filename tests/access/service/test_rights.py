"""The notes of `aspen access` that depend on other members."""

from aspenfs.access.core.decision import UNRESTRICTED
from aspenfs.access.core.system.status import NodeDescription
from aspenfs.access.service.inquiry import Inquiry
from aspenfs.access.service.rights.credentials import all_credentials
from aspenfs.access.service.rights.rpc import RightsMethods
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run


def test_a_report_on_a_user_names_the_members_that_number_it_otherwise():
    async def ask_members(names):
        return {"n1": [("bin", 2)], "n2": [("redis", 77)], "n3": None}

    async def rights():
        return UNRESTRICTED

    async def main():
        secrets = await Secrets(node=NodeDescription(ask_members=ask_members)).init()
        methods = RightsMethods(
            secrets.core, list, lambda: {1: "n1"}, admits_users=True, mountpoint=str, peers=None
        )
        answer = await methods.reports()["access.show"](Inquiry({"name": "bin"}, None, UNRESTRICTED, rights))
        assert [one for one in answer["notes"] if one.startswith("on ")] == [
            "on n2, uid 2 is redis and bin has uid 77, so this answer is not about bin there: ask on n2"
        ]

    run(main)


def test_a_token_without_a_use_left_is_no_credential():
    async def main():
        secrets = await Secrets().init()
        made = (await secrets("update", "auth/token/create", {"num_uses": 2})).auth
        for is_listed in (True, False):
            await secrets("read", "auth/token/lookup-self", token=made["client_token"])
            assert (made["accessor"] in str(await all_credentials(secrets.core, (), ()))) == is_listed

    run(main)
