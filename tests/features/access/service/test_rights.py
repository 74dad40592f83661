"""The notes of `aspen access` that depend on other members, and what it keeps in memory."""

from weakref import WeakSet

from aspenfs.features.access.core.decision import UNRESTRICTED
from aspenfs.features.access.core.policies import policy_store
from aspenfs.features.access.core.system.status import NodeDescription
from aspenfs.features.access.service.inquiry import Inquiry
from aspenfs.features.access.service.rights.credentials import all_credentials
from aspenfs.features.access.service.rights.ports import ResourceRights
from aspenfs.features.access.service.rights.rpc import RightsMethods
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
            labels = [credential.label async for credential in all_credentials(secrets.core, (), ())]
            assert (made["accessor"] in str(labels)) == is_listed

    run(main)


def test_who_keeps_the_merged_policies_of_few_credentials_at_a_time(monkeypatch):
    monkeypatch.setattr(policy_store, "ACLS_KEPT", 4)
    acls = WeakSet()
    counts = []  # of the tokens' merged policies that are in memory, at each verdict on a token

    class Judge(ResourceRights):
        async def verdicts(self, credential, path):
            if credential.kind == "token":
                acls.add(credential.subject.acl)
                counts.append(len(acls))
            return ()

    async def rights():
        return UNRESTRICTED

    async def main():
        secrets = await Secrets().init()
        for number in range(40):
            await secrets("update", "auth/token/create", {"policies": [f"p{number}"]})
        methods = RightsMethods(
            secrets.core, lambda: [Judge()], lambda: {1: "n1"}, admits_users=True, mountpoint=str, peers=None
        )
        await methods.reports()["access.who"](Inquiry({"path": "secret/a"}, None, UNRESTRICTED, rights))
        assert len(counts) >= 40
        assert max(counts) < 10

    run(main)


def test_a_report_on_one_holder_merges_the_policies_of_no_other(monkeypatch):
    merged = set()
    real_acl = policy_store.Acl

    def noting_acl(policies, *more):
        merged.update(policy.name for policy in policies)
        return real_acl(policies, *more)

    async def rights():
        return UNRESTRICTED

    async def main():
        secrets = await Secrets().init()
        for name in "ann", "bob":
            await secrets(
                "update", f"sys/policies/acl/{name}", {"policy": 'path "a" { capabilities = ["read"] }'}
            )
            made = await secrets("update", "auth/token/create", {"policies": [name]})
        methods = RightsMethods(
            secrets.core, list, lambda: {1: "n1"}, admits_users=True, mountpoint=str, peers=None
        )
        monkeypatch.setattr(policy_store, "Acl", noting_acl)
        inquiry = Inquiry({"name": made.auth["accessor"]}, None, UNRESTRICTED, rights)
        await methods.reports()["access.show"](inquiry)
        assert merged & {"ann", "bob"} == {"bob"}

    run(main)
