"""The operations that check a right themselves, because the router does not do it for them."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.joint_requests import joint_requests
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.service.revocation import call_and_collect
from tests.support.secrets.people import STRANGER, Place, rule
from tests.support.trio_loop import in_trio

GRANTING = rule("identity/*", "read", "update") + rule("sys/policies/*", "create", "read", "update")


@pytest.mark.parametrize("path", ["sys/init", "sys/rekey/undo"])
@in_trio
async def test_only_the_hosts_root_replaces_the_keys_without_a_share(path):
    at = await Place().start()
    with pytest.raises(errors.AccessDenied, match="root"):
        await at("update", path, {"again": True}, caller=STRANGER)


@in_trio
async def test_no_token_is_made_for_a_disabled_person():
    at = await Place().start()
    await at.entity("ann", disabled=True)
    with pytest.raises(errors.AccessDenied, match="disabled"):
        await at.forge_token("ann")


@in_trio
async def test_joint_requests_need_the_right_to_each_of_them():
    at = await Place().start()
    caller = CallerCredentials(await at.token(rule("sys/policies/acl/a", "update")))
    requests = [(SecretsOperation.UPDATE, f"sys/policies/acl/{name}", {}) for name in "ab"]
    with pytest.raises(errors.AccessDenied, match="acl/b"):
        async with joint_requests(at.core, caller, *requests):
            pass


@in_trio
async def test_a_grant_makes_no_alias_without_the_right_to_it():
    at = await Place().start()
    await at.write("sys/auth/userpass", type="userpass")
    await at.write("auth/userpass/users/kim", password="a long enough password")
    token = await at.token(GRANTING + rule("identity/entity-alias", "deny"))
    with pytest.raises(errors.AccessDenied, match="entity-alias"):
        await at("update", "identity/grants", {"name": "userpass:kim", "allow": ["a"]}, token=token)


@in_trio
async def test_a_grant_does_not_reveal_a_folder_that_its_giver_may_not_list():
    at = await Place().start()
    await at.entity("ann")
    await at.write("secret/data/app/db", data={"password": "1"})
    grant = {"name": "ann", "allow": ["secret/data/app"], "secrets": ["secret/app"]}
    with pytest.raises(errors.InvalidArgument, match="is a folder"):
        await at("update", "identity/grants", grant)
    await at("update", "identity/grants", grant, token=await at.token(GRANTING))


@pytest.mark.parametrize(
    ("method", "name", "refusal"),
    [
        ("revoke", "ann", "allows you to disable"),
        ("sign-out", "ann", "allows you to disable"),
        ("remove", "ann", "allows delete on identity/entity"),
        ("invite", "kim", "allows update on auth/userpass/users/kim/password"),
    ],
)
@in_trio
async def test_the_right_to_revoke_tokens_neither_ends_nor_adds_a_person(method, name, refusal):
    at = await Place().start()
    await at.entity("ann")
    policy = rule("auth/token/revoke-accessor", "update", "sudo") + rule("identity/lookup/entity", "update")
    caller = CallerCredentials(await at.token(policy))
    with pytest.raises(errors.AccessDenied, match=refusal):
        await call_and_collect(at.core, caller, f"identity.{method}", {"name": name})
