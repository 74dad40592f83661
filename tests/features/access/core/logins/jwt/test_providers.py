"""The tokens of large providers, where they differ from the usual ones."""

from tests.features.access.core.logins.jwt.nodes import configured
from tests.support.trio_loop import in_trio


@in_trio
async def test_google_alone_may_leave_out_the_scheme_of_its_name():
    async with configured() as (node, issuer):
        await node.configure(jwt_validation_pubkeys=issuer.pem(), bound_issuer="https://accounts.google.com")
        for name in ("https://accounts.google.com", "accounts.google.com"):
            assert await node.login(issuer.token(iss=name))
        await node.configure(jwt_validation_pubkeys=issuer.pem(), bound_issuer="https://id.example.net")
        for name in ("id.example.net", "accounts.google.com"):
            assert "another issuer" in await node.refuses(issuer.token(iss=name))


@in_trio
async def test_groups_that_the_provider_has_left_out_are_named_with_the_remedy():
    async with configured() as (node, issuer):
        await node.role(groups_claim="groups")
        for overage in ({"_claim_names": {"groups": "src1"}}, {"hasgroups": True}):
            assert "assigned to the application" in await node.refuses(issuer.token(**overage))
