"""Which tokens a role accepts, and who has logged in then."""

import json
import re

import pytest

from aspenfs import errors
from tests.features.access.core.logins.jwt.nodes import ROLE, configured
from tests.support.secrets.issuer import GITHUB, GITLAB, KUBERNETES
from tests.support.secrets.recipes import PAGES
from tests.support.trio_loop import in_trio


@in_trio
async def test_the_manuals_roles_admit_their_own_job_and_no_neighbour():
    roles, shapes = (
        re.findall(r"<<'END'\n(.*?)END", PAGES, re.DOTALL),
        (GITHUB, GITLAB, KUBERNETES),
    )
    async with configured() as (node, issuer):
        for role, own in zip(roles, shapes, strict=True):
            await node.role(**json.loads(role))
            assert await node.login(issuer.token(own))
            assert await node.refuses(issuer.token(own, sub="other", repository_id="1", project_id="1"))


@in_trio
async def test_a_token_counts_only_between_its_times_and_their_leeways():
    async with configured() as (node, issuer):
        now = node.now()
        assert await node.login(issuer.token(exp=now - 59))
        assert await node.login(issuer.token(nbf=now + 60))
        assert await node.login(issuer.token(exp=None, nbf=None, iat=now - 209))
        assert await node.login(issuer.token(exp=now + 210, nbf=None, iat=None))
        for times, reason in (
            ({"exp": now - 60}, "expired"),
            ({"exp": 0}, "expired"),
            ({"nbf": now + 61}, "not valid yet"),
            ({"iat": now + 61}, "not valid yet"),
            ({"exp": None, "nbf": None, "iat": now - 210}, "expired"),
            ({"exp": now + 211, "nbf": None, "iat": None}, "not valid yet"),
            ({"exp": None, "nbf": None, "iat": None}, "none of"),
            ({"exp": str(now + 100)}, "not a valid time"),
            ({"iat": 10**400}, "not valid yet"),
        ):
            assert reason in await node.refuses(issuer.token(**times)), times
        await node.role(clock_skew_leeway=-1, expiration_leeway="10m", not_before_leeway="1h")
        assert "expired" in await node.refuses(issuer.token(exp=now))
        assert await node.login(issuer.token(exp=None, nbf=None, iat=now - 599))
        assert await node.login(issuer.token(exp=now + 3600, nbf=None, iat=None))


@in_trio
async def test_a_token_of_another_issuer_audience_or_subject_is_foreign():
    async with configured() as (node, issuer):
        await node.role(bound_subject=GITHUB["sub"])
        assert await node.login(issuer.token(aud=["other", GITHUB["aud"]]))
        for changes, reason in (
            ({"iss": "https://other.example.net"}, "another issuer"),
            ({"iss": None}, "another issuer"),
            ({"aud": GITHUB["aud"][:-1]}, "no audience"),
            ({"aud": [{}]}, "no audience"),
            ({"aud": None}, "no audience"),
            ({"sub": "repo:acme/shop:pull_request"}, "subject"),
        ):
            assert reason in await node.refuses(issuer.token(**changes)), changes
        await node.role(bound_subject=GITHUB["sub"], bound_audiences=[])
        assert "has an audience" in await node.refuses(issuer.token())
        await node.configure(jwt_validation_pubkeys=issuer.pem(), bound_issuer="ours")
        assert await node.login(issuer.token(aud=None, iss="ours"))
        assert "another issuer" in await node.refuses(issuer.token(aud=None))


@in_trio
async def test_each_bound_claim_must_match():
    claims = GITLAB | {"kubernetes.io": KUBERNETES["kubernetes.io"], "a/b~": {"c": True}}
    async with configured() as (node, issuer):
        for kind, bound, matches in (
            ("string", {"project_id": "20", "ref": ["next", "main"]}, True),
            ("string", {"project_id": "20", "ref": "next"}, False),
            ("string", {"project_id": 20}, False),
            ("string", {"runner_id": 1, "/a~1b~0/c": True}, True),
            ("string", {"runner_id": True}, False),
            ("string", {"groups_direct": "acme/ops", "/groups_direct/0": "acme/web"}, True),
            ("string", {"/kubernetes.io/pod/name/more": "web"}, False),
            ("string", {"ref": "ma*"}, False),
            ("string", {"ref": []}, False),
            ("string", {"absent": ""}, False),
            ("glob", {"sub": "project_path:acme/*:ref_type:*:ref:main", "ref": "*"}, True),
            ("glob", '{"/kubernetes.io/pod/name": "web-*"}', True),
            ("glob", {"ref": ["m?in", "[m]ain", "mai*in", "*a*a*", "a*", "*i", "mai"]}, False),
            ("glob", {"absent": "*"}, False),
            ("glob", {"runner_id": "*"}, False),
        ):
            await node.role(bound_claims=bound, bound_claims_type=kind)
            if matches:
                assert await node.login(issuer.token(claims)), bound
            else:
                assert "bound_claims" in await node.refuses(issuer.token(claims)), bound


@in_trio
async def test_claims_name_the_user_and_fill_the_metadata():
    async with configured() as (node, issuer):
        mappings = {"/user_identities/0/provider": "via", "runner_id": "runner", "ci_config_sha": "sha"}
        await node.role(user_claim="/groups_direct/1", user_claim_json_pointer=True, claim_mappings=mappings)
        auth = await node.login(issuer.token(GITLAB), "R")
        assert auth["metadata"] == {"role": "r", "via": "github", "runner": "1"}
        looked_up = await node("read", "auth/token/lookup-self", token=auth["client_token"])
        assert looked_up.data["display_name"] == "jwt-acme/ops"
        for changes, reason in (
            ({"user_claim": "/groups_direct/1"}, "user claim"),
            ({"user_claim": "runner_id"}, "user claim"),
            ({"groups_claim": "absent"}, "groups claim"),
            ({"groups_claim": "user_identities"}, "groups claim"),
            ({"claim_mappings": "groups_direct=groups"}, "claim_mappings"),
        ):
            await node.role(**changes)
            assert reason in await node.refuses(issuer.token(GITLAB)), changes


@in_trio
async def test_a_role_gives_its_tokens_terms_until_it_is_deleted():
    async with configured() as (node, issuer):
        await node.configure(jwks_url=f"{issuer.url}/keys", default_role="r")
        await node("update", "auth/jwt/role/r", {"policies": "web", "ttl": "5m"})
        auth = await node.login(issuer.token() + "\n", "")
        assert (auth["policies"], auth["lease_duration"]) == (["default", "web"], 300)
        await node("update", "auth/jwt/role/r", {"token_ttl": "10m", "token_bound_cidrs": "192.0.2.0/24"})
        assert "address" in await node.refuses(issuer.token())
        assert (await node("update", "auth/token/renew-self", token=auth["client_token"])).auth[
            "lease_duration"
        ] == 600
        await node("delete", "auth/jwt/role/r")
        with pytest.raises(errors.InvalidArgument, match="does not exist"):
            await node("update", "auth/token/renew-self", token=auth["client_token"])
        assert "does not exist" in await node.refuses(issuer.token())
        await node.role(role_type="oidc", allowed_redirect_uris="https://aspen.example.net/back")
        assert "role_type" in await node.refuses(issuer.token())


@in_trio
async def test_a_role_that_is_unbound_or_ambiguous_is_refused():
    async with configured() as (node, _):
        for changes, text in (
            ({"bound_audiences": []}, "at least one bound"),
            ({"user_claim": ""}, "user claim"),
            ({"role_type": "saml"}, "role_type"),
            ({"role_type": "oidc"}, "allowed_redirect_uris"),
            ({"bound_claims_type": "regex"}, "bound_claims_type"),
            ({"bound_claims": "ref=main"}, "not a JSON object"),
            ({"bound_claims": {"a": None}}, "bound_claims"),
            ({"bound_claims": {"a": {"b": "c"}}}, "JSON pointer"),
            ({"bound_claims": {"a": 1}, "bound_claims_type": "glob"}, "a glob must be a string"),
            ({"claim_mappings": {"a": "role"}}, "claim_mappings"),
            ({"claim_mappings": ["a=x", "b=x"]}, "claim_mappings"),
            ({"token_policies": "root"}, "root"),
            ({"verbose_oidc_logging": True}, "not supported"),
        ):
            with pytest.raises(errors.InvalidArgument, match=text):
                await node("update", "auth/jwt/role/new", ROLE | changes)
        assert (await node("list", "auth/jwt/role")).data == {"keys": ["r"]}


@in_trio
async def test_the_groups_of_the_last_login_give_their_policies_to_one_entity():
    async with configured() as (node, issuer):
        await node.role(user_claim="user_login", groups_claim="groups_direct")
        accessor = (await node("read", "sys/auth")).data["jwt/"]["accessor"]
        group = await node("update", "identity/group", {"name": "ops", "type": "external", "policies": "ops"})
        alias = {"name": "acme/ops", "mount_accessor": accessor, "canonical_id": group.data["id"]}
        await node("update", "identity/group-alias", alias)
        first = await node.login(issuer.token(GITLAB))
        assert first["identity_policies"] == ["ops"]
        second = await node.login(issuer.token(GITLAB, groups_direct="acme/web"))
        assert second["entity_id"] == first["entity_id"]
        assert not second.get("identity_policies")
        assert (await node.login(issuer.token(GITLAB, user_login="bob")))["entity_id"] != first["entity_id"]
