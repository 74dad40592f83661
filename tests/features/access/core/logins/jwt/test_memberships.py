"""When the memberships that a provider has given end."""

from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from tests.features.access.core.logins.jwt.nodes import configured
from tests.support.trio_loop import in_trio


async def member(node, issuer):
    """Logs in as a member of eng and ops. Returns a function that lists the present groups."""
    await node.role(groups_claim="groups", bound_claims={"groups": "eng"})
    accessor = (await node("read", "sys/auth/jwt")).data["accessor"]
    for name in ("eng", "ops"):
        id_ = (await node("update", "identity/group", {"name": name, "type": "external"})).data["id"]
        await node(
            "update", "identity/group-alias", {"name": name, "mount_accessor": accessor, "canonical_id": id_}
        )
    entity = (await node.login(issuer.token(groups=["eng", "ops"])))["entity_id"]
    await node("update", "identity/group", {"name": "own", "member_entity_ids": [entity]})
    return lambda: " ".join(sorted(IdentityIndex(node.store).group_names(entity, ())))


@in_trio
async def test_a_refused_login_with_a_valid_token_ends_memberships_and_gives_none():
    async with configured() as (node, issuer):
        groups = await member(node, issuer)
        for claims, left in (
            ({"aud": "other"}, "eng ops own"),
            ({"exp": 1}, "eng ops own"),
            ({"groups": ["ops"]}, "ops own"),
            ({}, "own"),
            ({"groups": ["ops"]}, "own"),
        ):
            await node.refuses(issuer.token(**claims))
            assert groups() == left, claims


@in_trio
async def test_a_membership_expires_unless_a_login_confirms_it():
    async with configured() as (node, issuer):
        groups = await member(node, issuer)

        async def after(seconds):
            node.wait(seconds)
            await SecretsMaintenance(node.core).take_turn()
            return groups()

        assert await after(500) == "eng ops own"
        await node.configure(**issuer.browser_config(), groups_ttl="10m")
        assert await after(99) == "eng ops own"
        for _ in range(2):
            await node.login(issuer.token(groups=["eng", "ops"]))
            assert (await after(599), await after(1)) == ("eng ops own", "own")
