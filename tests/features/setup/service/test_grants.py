"""A ticket of `--setup` gives one opener to the node that has joined with it, and nothing else does."""

import pytest

from aspenfs import errors
from aspenfs.cluster.members import manager
from aspenfs.cluster.peers import tickets
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.features.setup.service import choices, grants, openers
from aspenfs.state_machine.types import put
from tests.support.secrets.cores import Secrets
from tests.support.trio_loop import in_trio

HASH, NODE = bytes(32), 7
OWN, OTHER = (str(X25519Identity(bytes([byte]) * 32).recipient) for byte in (1, 2))


async def write_ticket(secrets, node=0):
    """Writes the row in clear, as any member can, also a sealed one."""
    row = tickets.TicketRow(secrets.clock.time_ns() + 10**9, 0, node)
    await secrets.store.txn([], [put(tickets.key_of(HASH), tickets.pack(row))])


async def joined(*, is_granted=True):
    secrets = await Secrets().init()
    await write_ticket(secrets)
    if is_granted:
        await grants.grant(secrets.core, HASH)
    await write_ticket(secrets, NODE)
    return secrets


async def assert_refused(secrets, recipient=OWN):
    with pytest.raises(errors.AccessDenied):
        await grants.redeem(secrets.core, HASH, NODE, "b", recipient)
    assert not secrets.core.seal.needed().wraps


@in_trio
async def test_a_removed_opener_cannot_be_had_again():
    secrets = await joined()
    await grants.redeem(secrets.core, HASH, NODE, "b", OWN)
    assert [*secrets.core.seal.needed().wraps] == [f"b-node7-{OWN[-8:]}"]
    await secrets("delete", openers.opener_path("b", NODE, OWN))
    await assert_refused(secrets)


@in_trio
async def test_an_ordinary_ticket_opens_nothing():
    await assert_refused(await joined(is_granted=False))


@in_trio
async def test_a_revoked_ticket_opens_nothing():
    secrets = await joined()
    await secrets.store.txn([], [tickets.withdraw(HASH)])
    await assert_refused(secrets)


@pytest.mark.parametrize("node", [0, NODE + 1])
@in_trio
async def test_a_ticket_opens_nothing_for_a_node_that_has_not_joined_with_it(node):
    secrets = await joined()
    await write_ticket(secrets, node)
    await assert_refused(secrets)


@in_trio
async def test_a_grant_expires_whatever_the_row_in_clear_says():
    secrets = await joined()
    secrets.clock.advance_ms(1000 + grants.CATCH_UP_NS // 10**6)
    await write_ticket(secrets, NODE)
    await assert_refused(secrets)


@in_trio
async def test_a_failed_attempt_can_be_repeated_only_with_the_same_key():
    secrets = await joined()
    with pytest.raises(errors.InvalidArgument, match="invalid path"):
        await grants.redeem(secrets.core, HASH, NODE, "/", OWN)
    await assert_refused(secrets, OTHER)
    await grants.redeem(secrets.core, HASH, NODE, "b", OWN)
    assert secrets.core.seal.needed().wraps


@in_trio
async def test_a_host_that_is_set_up_revokes_only_the_opener_of_a_removed_member(tmp_path):
    secrets = await Secrets().init()
    await secrets("update", "sys/openers/b", {"recipient": OWN})
    for node, state in ((7, "removed"), (8, "member")):
        row = manager.pack(manager.Member(node, "b", (), state, b"", False))
        await secrets.store.txn([], [put(manager.key_of(node), row)])
        await secrets("update", openers.opener_path("b", node, OWN), {"recipient": OWN})
    for left in ({0, 7, 8}, {0, 8}):
        await openers.revoke_removed(secrets.core, tmp_path)
        assert {*map(openers.node_of, secrets.core.seal.needed().wraps)} == left
        choices.write(tmp_path, choices.Choices())


@pytest.mark.parametrize("has_joined", [False, True])
@in_trio
async def test_a_ticket_from_before_a_new_root_key_is_void(has_joined):
    secrets = await joined()
    secrets.core.seal.voiding.append(lambda: grants.void_all(secrets.core))
    await write_ticket(secrets, NODE * has_joined)
    made = (await secrets("update", "sys/root-key/shares")).data
    new = {"keys": secrets.shares, "new_keys": made["keys"], "check": made["check"]}
    await secrets("update", "sys/root-key/replace", new)
    assert (tickets.find(secrets.store, HASH) is not None) == has_joined
    await write_ticket(secrets, NODE)
    await assert_refused(secrets)
