"""Init and rekey hand out the only copy of the shares: each of their commits fails in each way."""

from contextlib import suppress
from itertools import chain, repeat
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.seal.share_sets import SPARE, put_config
from tests.support.secrets.cores import Secrets
from tests.support.secrets.faults import (
    FAULTS,
    NOBODY,
    FaultyStore,
    Killed,
    give,
    node_of,
    opened_by,
    rekey,
)
from tests.support.trio_loop import in_trio

ONE = {"secret_shares": 1, "secret_threshold": 1}
INIT_COMMITS = 6
CHANGES: dict[str, Any] = {
    "secret/data/a": {"data": {"x": 1}},
    "auth/token/create": {},
    "sys/mounts/new": {"type": "kv"},
}
NO_ROOTS = (NOBODY, CallerCredentials(uid=1000, gid=1000), CallerCredentials("token", uid=0, gid=0))


def failing(store: Any, commit: int, fault: str) -> FaultyStore:
    """Its commit with this number, counted from 0, fails."""
    return FaultyStore(store, chain([""] * commit, [fault], repeat("")).__next__)


@pytest.mark.parametrize("fault", FAULTS)
@in_trio
async def test_a_rekey_that_reports_failure_leaves_the_former_shares(fault: str) -> None:
    first: Any = await Secrets().init(2, 2)
    store = failing(first.store, 0, fault)
    node = await opened_by(store, first.shares)
    with (
        pytest.raises(Killed)
        if fault == "killed"
        else pytest.raises(errors.NoQuorum, match="still unseal the secrets")
    ):
        await rekey(node, first.shares, 3)
    await store.deliver()
    await SecretsMaintenance(node.core).take_turn()
    assert await opened_by(first.store, first.shares)


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("finisher", ["the same node", "an unsealed node"])
@pytest.mark.parametrize("fault", ["dropped", "applied", "late"])
@in_trio
async def test_a_rekey_whose_last_commit_fails_gives_shares_that_open(
    fault: str, finisher: str, count: int
) -> None:
    first: Any = await Secrets().init(2, 2)
    node = await opened_by(failing(first.store, 1, fault), first.shares)
    made = await rekey(node, first.shares, count)
    assert "keep both sets" in made["warnings"][0]
    other = await opened_by(first.store, made["keys"])
    assert other.core.seal.status()["t"] == count
    await SecretsMaintenance((node if finisher == "the same node" else other).core).take_turn()
    assert not await opened_by(first.store, first.shares)
    assert await opened_by(first.store, made["keys"])


@in_trio
async def test_root_undoes_a_rekey_whose_answer_was_lost_on_a_sealed_node() -> None:
    first: Any = await Secrets().init(2, 2)
    lost = await rekey(first, first.shares, 3)
    node = node_of(first.store)
    assert not await opened_by(first.store, first.shares)
    assert (await node("read", "sys/rekey/undo")).data["required"] == 2
    for caller in NO_ROOTS:
        with pytest.raises(errors.AccessDenied, match="only root"):
            await node("update", "sys/rekey/undo", {"keys": first.shares}, caller=caller)
    for wrong in (list[str](), first.shares[:1], lost["keys"]):
        with pytest.raises(errors.AccessDenied, match="do not unseal"):
            await node("update", "sys/rekey/undo", {"keys": wrong})
    await node("update", "sys/rekey/undo", {"keys": first.shares})
    assert await opened_by(first.store, first.shares)
    assert not await opened_by(first.store, lost["keys"])


@pytest.mark.parametrize("use", ["unseal", "generate-root", "a rekey by release 0.2.0"])
@in_trio
async def test_the_former_shares_are_void_once_the_new_ones_are_used(use: str) -> None:
    first: Any = await Secrets().init()
    new, seal = (await rekey(first, first.shares, 1))["keys"], first.core.seal
    if use == "unseal":
        await SecretsMaintenance((await opened_by(first.store, new)).core).take_turn()
    elif use == "generate-root":
        nonce = (await first("update", "sys/generate-root/attempt")).data["nonce"]
        await give(first, "sys/generate-root/update", nonce, new)
    else:
        await first.store.txn([], [put_config(seal.needed().opened_by((await seal.share_anew(1, 1))[1]))])
    with pytest.raises(errors.InvalidArgument, match="no rekey to undo"):
        await first("update", "sys/rekey/undo", {"keys": first.shares})


@in_trio
async def test_with_verification_the_former_shares_stay_until_the_new_ones_are_shown() -> None:
    first: Any = await Secrets().init()
    made = await rekey(first, first.shares, 2, require_verification=True)
    new, nonce = made["keys"], made["verification_nonce"]
    assert (await first("read", "sys/rekey/init")).data["verification_nonce"] == nonce
    with pytest.raises(errors.InvalidArgument, match="verification must be performed"):
        await give(first, "sys/rekey/update", made["nonce"], first.shares)
    with pytest.raises(errors.AccessDenied):
        await give(first, "sys/rekey/verify", nonce, [new[0], *first.shares])
    assert (await give(first, "sys/rekey/verify", nonce, new[:1]))["progress"] == 1
    restarted = (await first("delete", "sys/rekey/verify")).data
    with pytest.raises(errors.InvalidArgument, match="incorrect nonce"):
        await give(first, "sys/rekey/verify", nonce, new)
    assert (await give(first, "sys/rekey/verify", restarted["nonce"], new[1:]))["progress"] == 1
    assert await opened_by(first.store, first.shares)
    assert not await opened_by(first.store, new)
    assert (await give(first, "sys/rekey/verify", restarted["nonce"], new[:1]))["complete"]
    assert not await opened_by(first.store, first.shares)
    assert await opened_by(first.store, new)
    assert first.store.get(SPARE) is None
    assert not (await first("read", "sys/rekey/init")).data["started"]


@pytest.mark.parametrize("end", ["cancelled", "overtaken"])
@in_trio
async def test_a_verification_that_comes_too_late_changes_nothing(end: str) -> None:
    first: Any = await Secrets().init()
    made, valid = await rekey(first, first.shares, 1, require_verification=True), first.shares
    if end == "cancelled":
        await first("delete", "sys/rekey/init")
    else:
        valid = (await rekey(await opened_by(first.store, valid), valid, 1))["keys"]
    with pytest.raises((errors.InvalidArgument, errors.Conflict)):
        await give(first, "sys/rekey/verify", made["verification_nonce"], made["keys"])
    assert await opened_by(first.store, valid)
    assert not await opened_by(first.store, made["keys"])


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("commit", range(INIT_COMMITS - 1))
@in_trio
async def test_an_init_that_fails_stores_nothing_and_can_be_repeated(commit: int, fault: str) -> None:
    shared = Secrets().store
    store = failing(shared, commit, fault)
    node = node_of(store)
    with pytest.raises((errors.NoQuorum, Killed)):
        await node.init()
    await store.deliver()
    with pytest.raises(errors.Sealed, match="aspen secrets init"):
        await node("update", "secret/data/a", {"data": {"x": 1}})
    assert not (await node("read", "sys/init")).data["initialized"]
    await node("update", "sys/init", ONE, caller=NOBODY)
    await node("update", "secret/data/a", {"data": {"x": 1}})


@pytest.mark.parametrize("fault", ["dropped", "applied", "late"])
@in_trio
async def test_an_init_whose_last_commit_fails_gives_shares_and_is_final_once_used(fault: str) -> None:
    shared = Secrets().store
    made = await node_of(failing(shared, INIT_COMMITS - 1, fault))("update", "sys/init", ONE)
    assert made.warnings
    node = await opened_by(shared, made.data["keys"])
    await node(
        "update",
        "sys/policies/acl/a",
        {"policy": 'path "a" { capabilities = ["read"] }'},
        token=made.data["root_token"],
    )
    with pytest.raises(errors.InvalidArgument, match="already initialized"):
        await node_of(shared).init()


@in_trio
async def test_root_repeats_an_init_whose_answer_was_lost() -> None:
    first: Any = await Secrets().init()
    with suppress(errors.NotFound):
        await first("read", "secret/data/a")
    second = node_of(first.store)
    for caller in NO_ROOTS:
        with pytest.raises(errors.AccessDenied, match="only root"):
            await second("update", "sys/init", {**ONE, "again": True}, caller=caller)
    made = await second("update", "sys/init", {**ONE, "again": True})
    with pytest.raises(errors.Sealed, match="unseal"):
        await first("update", "secret/data/a", {"data": {"x": 1}})
    assert await opened_by(first.store, made.data["keys"])


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize("path", CHANGES)
@in_trio
async def test_secrets_that_were_changed_are_never_made_again(path: str, is_concurrent: bool) -> None:
    first: Any = await Secrets().init()
    second = node_of(first.store)
    ask = second.core.seal.keys.ask

    async def change(*arguments: Any) -> Any:
        await first("update", path, CHANGES[path], token=first.root_token)
        return await ask(*arguments) if arguments else None

    if is_concurrent:
        second.core.seal.keys.ask = change
    else:
        await change()
    with pytest.raises(errors.InvalidArgument, match=r"in use|already initialized"):
        await second("update", "sys/init", {**ONE, "again": True})
    assert await opened_by(first.store, first.shares)


@in_trio
async def test_before_init_every_refusal_advises_init() -> None:
    node = Secrets()
    for call in (node("read", "sys/mounts"), node.core.authorizer(NOBODY), node.core.admit(NOBODY, "forge")):
        with pytest.raises(errors.Sealed, match="aspen secrets init"):
            await call
