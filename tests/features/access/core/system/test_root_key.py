"""Replacing the root key: what a thief is left with, who goes on working, and a failure at each step."""

import errno
import json
import socket
from contextlib import nullcontext, suppress
from dataclasses import asdict
from functools import partial
from itertools import chain, repeat
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio
from click.testing import CliRunner
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.features.access.core.check import check_rows
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from aspenfs.features.access.core.seal.cluster_unseal import ClusterUnseal
from aspenfs.features.access.core.seal.root_row import last_replacement
from aspenfs.features.access.core.seal.share_sets import SPARE
from aspenfs.features.access.core.seal.state import KEYRING
from aspenfs.features.access.core.storage import ENTRIES, ENTRIES_END, derivation_of, split_row_key
from aspenfs.features.access.core.system import exposed
from aspenfs.features.access.service.keyholder.auto_unseal import AutoUnseal
from aspenfs.features.access.service.keyholder.process import ProcessKeyHolder
from aspenfs.features.access.service.keyholder.seal_watch import follow_root_key, seal_when_removed
from aspenfs.features.access.service.monitor import SecretsMonitor
from aspenfs.features.secrets.cli.access import keygen, read_recipient
from aspenfs.features.secrets.cli.root_key import replace_root
from aspenfs.host.system import SystemEntropy
from tests.support.secrets.cores import KeysHere, Secrets
from tests.support.secrets.faults import FAULTS, FaultyStore, Killed, give, node_of, opened_by, rekey
from tests.support.trio_loop import in_trio


class Keys(KeysHere):
    """`after[method]` runs once, before the answer to that method arrives."""

    def __init__(self):
        self.holder, self.after = ProcessKeyHolder(SystemEntropy()), {}

    async def ask(self, method, *arguments):
        answer = await super().ask(method, *arguments)
        if method in self.after:
            await self.after.pop(method)()
        return answer

    async def end(self):
        self.holder.seal()


class Members(dict):
    """The unsealed members a, b and c of one store, with a secret. One that is deleted cannot be reached."""

    async def start(self):
        first = await Secrets().init(2, 2)
        self.store, self.shares, self.token, self.handlers = first.store, first.shares, first.root_token, {}
        await put(first, "before")
        for name in "abc":
            await self.boot(name, self.shares)
        return self

    async def boot(self, name, *sets):
        node = self[name] = node_of(FaultyStore(self.store, str))
        node.core.seal.keys, self.handlers[name] = Keys(), {}
        peers = SimpleNamespace(handle=self.handlers[name].__setitem__, request=self.request)
        others = {other: other for other in "abc" if other != name}
        node.core.members = ClusterUnseal(node.core.seal, peers, others.copy)
        for shares in sets:
            await node("update", "sys/unseal", {"reset": True})
            with suppress(errors.AccessDenied):
                for share in shares:
                    await node("update", "sys/unseal", {"key": share})
        return node

    async def request(self, to, kind, body, timeout_s):
        if to not in self:
            raise errors.PeerUnreachable("no route")
        return await self.handlers[to][kind](0, body)

    async def prepared(self):
        made = (await self["a"]("update", "sys/root-key/shares")).data
        return {"keys": self.shares, "new_keys": made["keys"], "check": made["check"]}

    async def replace(self, **fields):
        data = await self.prepared() | fields
        answer = await self["a"]("update", "sys/root-key/replace", data)
        self.shares = data["new_keys"]
        return answer.data


async def put(node, name):
    await node("update", f"secret/data/{name}", {"data": {"value": name}})


async def reads(node, *names):
    return all([(await node("read", f"secret/data/{one}")).data["data"] == {"value": one} for one in names])


def key_file(path):
    CliRunner().invoke(keygen, [str(path)], catch_exceptions=False)
    return str(path), read_recipient(path)


# --- the thief ---


@in_trio
async def test_former_shares_openers_and_keys_open_no_later_row(tmp_path):
    members = await Members().start()
    store, node, oldest = members.store, members["a"], members.shares
    (lost, lost_recipient), (kept, kept_recipient) = key_file(tmp_path / "lost"), key_file(tmp_path / "kept")
    await node.core.seal.add_opener("lost", lost_recipient)
    await node.core.seal.add_opener("kept", kept_recipient)
    former = members.shares = (await rekey(node, oldest, 3))["keys"]  # which could still be undone
    disk, thief = node.core.seal.config, members.pop("c").core.seal.keys.holder
    thief.recipient()  # from an attempt before the theft

    def rows_opened():
        return {
            path
            for key, row in store.range(ENTRIES, ENTRIES_END)
            for mount, path in [split_row_key(key)]
            if node.core.opened()
            .storage(mount)
            .opens(path, row, *thief.derive([(1, derivation_of(row.value)[1])]))
        }

    assert (await members.replace(openers={"kept": kept_recipient}))["openers"] == ["kept"]
    await put(members["b"], "after")
    assert rows_opened() & {"m/before", "m/after"} == {"m/before"}
    ring, fresh = store.get(KEYRING).value, await members.boot("c", oldest, former)
    assert not fresh.core.seal.is_open
    assert store.get(SPARE) is None
    with pytest.raises(errors.AccessDenied):
        thief.load(ring, last_replacement(store).for_members)
    with pytest.raises(errors.AccessDenied):
        await fresh.core.seal.keys.ask("open_by_file", lost, disk.root, [*disk.wraps.values()], ring)
    with pytest.raises(errors.AccessDenied):
        await fresh.core.seal.unseal_by_file(lost)
    await SecretsMaintenance(node.core).reseal()
    assert not rows_opened()
    await fresh.core.seal.unseal_by_file(kept)
    assert await reads(fresh, "before", "after")
    assert await reads(await opened_by(store, members.shares[2:]), "before", "after")


@in_trio
async def test_batch_tokens_of_the_former_key_end_on_every_member_and_other_tokens_stay():
    members = await Members().start()

    async def batch():
        wanted = {"type": "batch", "policies": ["default"]}
        return (await members["b"]("update", "auth/token/create", wanted, token=members.token)).auth[
            "client_token"
        ]

    former = await batch()
    for node in members.values():
        await node("read", "auth/token/lookup-self", token=former)
    await members.replace()
    new = await batch()
    for node in members.values():
        with pytest.raises(errors.AccessDenied):
            await node("read", "auth/token/lookup-self", token=former)
        await node("read", "auth/token/lookup-self", token=new)


@in_trio
async def test_what_a_thief_keeps_is_listed_once_across_pages(monkeypatch):
    node = await Secrets().init()
    for path, data in {
        "secret/data/a/b": {"data": {"x": 1}},
        "transit/keys/k": {},
        "pki/root/generate/internal": {"common_name": "ca", "key_type": "ec"},
        "sys/mounts/ssh": {"type": "ssh"},
        "ssh/config/ca": {"key_type": "ed25519"},
        "sys/auth/approle": {"type": "approle"},
        "auth/approle/role/ci": {},
        "sys/auth/userpass": {"type": "userpass"},
        "auth/userpass/users/ann": {"password": "p"},
    }.items():
        await node("update", path, data)
    wrapped = (await node("read", "secret/data/a/b", wrap_ttl_s=60)).wrap_info["accessor"]
    tokens = (await node("list", "auth/token/accessors")).data["keys"]
    monkeypatch.setattr(exposed, "PAGE_ITEMS", 1)
    found, page = [], {"next": ""}
    while page["next"] is not None:
        page = (await node("read", "sys/root-key/exposed", {"after": page["next"]})).data
        found += [f"{item['mount']}:{item['name']}" for item in page["items"]]
    named = f"secret:a/b transit:k pki: ssh: auth/approle:ci auth/userpass:ann sys: sys/wrapping:{wrapped}"
    assert sorted(found) == sorted([*named.split(), *(f"auth/token:{one}" for one in tokens)])


# --- refusals and races ---


@in_trio
async def test_wrong_shares_and_openers_change_nothing():
    members = await Members().start()
    good, other = await members.prepared(), await members.prepared()
    new, revision = good["new_keys"], members.store.revision
    for wrong in (
        *({"keys": keys} for keys in ([], members.shares[:1], new)),
        *({"new_keys": [*new[:at], "00" * 32 + new[at][-2:], *new[at + 1 :]]} for at in range(5)),
        *({"new_keys": keys} for keys in ([], new[:4], [*new[:4], new[0]], other["new_keys"])),
        *({"check": check} for check in ("", "x", "0500", "0504" + good["check"][4:])),
        *({"openers": openers} for openers in ({"a": "age1x"}, {"a": ""}, {"..": "x"}, "a")),
    ):
        with pytest.raises((errors.AccessDenied, errors.InvalidArgument)):
            await members["a"]("update", "sys/root-key/replace", good | wrong)
    assert members.store.revision == revision


@in_trio
async def test_a_request_takes_effect_once_and_its_shares_never_return():
    members = await Members().start()
    first = await members.prepared()
    for _ in range(2):
        await members.replace(**first)
    assert members["a"].core.seal.term == 2
    members.shares = (await rekey(members["a"], members.shares, 1))["keys"]
    with pytest.raises(errors.InvalidArgument, match="older than the current"):
        await members.replace(**first | {"keys": members.shares})


@pytest.mark.parametrize("loser", ["replaced", "rival"])
@pytest.mark.parametrize("rival", ["rotated", "share_anew", "wrap_root"])
@in_trio
async def test_of_two_changes_of_the_keys_at_once_one_is_refused(rival, loser, tmp_path):
    members = await Members().start()
    other = members["b"]

    async def change():
        if rival == "share_anew":
            members.shares = (await rekey(other, members.shares, 3))["keys"]
        elif rival == "wrap_root":
            await other.core.seal.add_opener("late", key_file(tmp_path / "key")[1])
        else:
            await other.core.seal.rotate()

    if loser == "rival":
        other.core.seal.keys.after[rival] = members.replace
    else:
        members["a"].core.seal.keys.after[loser] = change
    with pytest.raises(errors.Conflict):
        await (change if loser == "rival" else members.replace)()
    await put(other, "after")
    assert await reads(await opened_by(members.store, members.shares), "before", "after")


@in_trio
async def test_a_rekey_and_a_pass_that_began_before_lose_nothing():
    members = await Members().start()
    other = members["b"]
    begun = await rekey(other, members.shares, 2, require_verification=True)
    await other.core.seal.rotate()
    other.core.seal.keys.after["derive"] = members.replace
    await SecretsMaintenance(other.core).reseal()
    with pytest.raises(errors.AccessDenied):
        await give(other, "sys/rekey/verify", begun["verification_nonce"], begun["keys"])
    assert await reads(await opened_by(members.store, members.shares), "before")


# --- the other members ---


@in_trio
async def test_an_idle_member_follows_each_replacement_and_a_sealed_one_stays_sealed():
    members = await Members().start()
    await members["c"]("update", "sys/seal")
    used = await members["b"].core.seal.recipient()
    for _ in range(2):
        assert (await members.replace())["sealed_members"] == {"c": "it is sealed"}
    assert await check_rows(members["b"].core, lambda *found: pytest.fail(str(found)))
    assert await members["b"].core.seal.recipient() != used
    assert not members["c"].core.seal.is_open


@in_trio
async def test_a_successor_follows_a_replacement_that_its_predecessor_has_not_loaded():
    members = await Members().start()
    await members.replace()
    writing, reading = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with writing, reading:
        await members["b"].core.seal.keys.ask("hand_over", writing)
        await (await members.boot("b")).core.seal.unseal_by_handover(reading)
    assert await reads(members["b"], "before")


def test_a_member_that_was_cut_off_seals_itself_and_its_opener_unseals_it(tmp_path):
    async def main():
        members, (file, recipient) = await Members().start(), key_file(tmp_path / "key")
        with_file, without = members.pop("b"), members.pop("c")
        await members.replace(openers={"boot": recipient})
        for node, path in ((with_file, file), (without, None)):
            with trio.move_on_after(5):
                await follow_root_key(node.core, path)
        assert await reads(with_file, "before")
        assert not without.core.seal.is_open
        with pytest.raises(errors.Sealed, match="with the new key shares"):
            await reads(without, "before")
        await with_file("update", "sys/seal")
        with trio.move_on_after(5):
            await follow_root_key(with_file.core, file)
        assert not with_file.core.seal.is_open

    with patch("trio.to_thread.run_sync", side_effect=lambda work, **_: work()):  # virtual time cannot wait
        trio.run(main, clock=MockClock(autojump_threshold=0))


def test_each_member_reports_an_unseal_file_that_the_replacement_has_ended(tmp_path):
    async def main():
        members, (file, recipient) = await Members().start(), key_file(tmp_path / "key")
        serving, cut_off = members["b"].core, members.pop("c").core
        monitor, startup = SecretsMonitor(serving.seal), AutoUnseal(cut_off, cut_off.store, file)
        await serving.seal.add_opener("boot", recipient)
        async with trio.open_nursery() as nursery:
            for core in (serving, cut_off):
                nursery.start_soon(follow_root_key, core, file)
            await members.replace()
            await trio.sleep(5)
            assert ["next start" in one.cause for one in monitor.warnings()] == [True]
            assert startup.figures() == {"unseal_failed": 1}
            assert "new key shares" in SecretsMonitor(cut_off.seal).warnings()[0].advice
            assert await reads(members["b"], "before")
            await serving.seal.add_opener("boot", recipient)
            await trio.sleep(5)
            assert (monitor.warnings(), startup.problem(), cut_off.seal.is_open) == ([], None, True)
            nursery.cancel_scope.cancel()

    with patch("trio.to_thread.run_sync", side_effect=lambda work, **_: work()):  # virtual time cannot wait
        trio.run(main, clock=MockClock(autojump_threshold=0))


@in_trio
async def test_a_removed_member_seals_itself_and_refuses_shares():
    members = await Members().start()
    await seal_when_removed(members["c"].core, lambda: True)
    assert not members["c"].core.seal.is_open
    with pytest.raises(errors.Sealed, match="was removed"):
        await members["c"]("update", "sys/unseal", {"key": members.shares[0]})


# --- the command ---


def command(node, shares, *arguments, cut=None):
    """Runs the command. At the step `cut` it is killed: there is one before and one after each request."""
    steps = iter(range(100))

    def call(method, operation, path, data, accepts_json):
        if next(steps) == cut:
            raise Killed
        answer = trio.run(node, operation, path, data)
        if next(steps) == cut:
            raise Killed
        return SimpleNamespace(result=asdict(answer))

    settings = SimpleNamespace(client=partial(nullcontext, SimpleNamespace(call=call)))
    return CliRunner().invoke(
        replace_root, [*map(str, arguments)], "\n".join(shares), obj=settings, catch_exceptions=False
    )


def shares_in(file):
    return [line.split()[-1] for line in file.read_text().splitlines()[:-1]] if file.exists() else []


@pytest.mark.parametrize("event", ["nothing else", "all restart", "another member goes on"])
@pytest.mark.parametrize("step", [*range(2, 7), *FAULTS])
def test_the_same_command_finishes_after_a_failure_at_any_step(step, event, tmp_path):
    members, file = trio.run(Members().start), tmp_path / "shares"
    former, store = members.shares, members["a"].store
    store.fault = chain([step] if step in FAULTS else [], repeat("")).__next__
    with suppress(Killed):
        assert "run the same command again" in command(members["a"], former, file, cut=step).stderr
    if event == "all restart":
        for name in "abc":
            trio.run(members.boot, name, former, shares_in(file))
    elif event == "another member goes on":
        del members["a"]
        trio.run(store.deliver)
    trio.run(put, members["c"], "between")
    done = command(members[min(members)], former, file, "--json")
    assert "between" in [item["name"] for item in json.loads(done.stdout)["exposed"]]
    trio.run(store.deliver)
    assert not trio.run(opened_by, members.store, former)
    for node in (*members.values(), trio.run(opened_by, members.store, shares_in(file))):
        assert trio.run(reads, node, "before", "between")
        assert node.core.seal.term == 2


def test_the_command_overwrites_no_file_and_refuses_what_it_cannot_do(tmp_path):
    members, file, other = trio.run(Members().start), tmp_path / "shares", tmp_path / "other"
    node = members["a"]
    other.write_text("share 1: mine\n")
    assert "nothing was changed" in command(node, [], file).stderr
    for arguments, message in (
        ([other], "name a new file"),
        (["/dev/null"], "regular file"),
        (["/dev/stdout"], "regular file"),
        ([file, "--opener", f"boot={other}"], "--shares 1"),
        ([tmp_path / "absent/shares"], "No such file"),
        ([file, "--threshold", 2], "a threshold of 3"),
        ([file, "--opener", "boot"], "NAME=FILE"),
        ([file, "--opener", f"boot={tmp_path}/absent"], "absent"),
    ):
        assert message in command(node, members.shares, *arguments).stderr
    assert (other.read_text(), file.stat().st_mode & 0o777, node.core.seal.term) == (
        "share 1: mine\n",
        0o400,
        1,
    )
    other.write_text(file.read_text(), "utf-8-sig", newline="\r\n")
    assert "  secret  before\n" in command(node, members.shares, other).stdout
    assert "nothing was changed" in command(node, [], file).stderr
    late = command(node, [], file, "--opener", f"late={key_file(tmp_path / 'key')[0]}")
    assert (late.exit_code, "opener add" in late.stderr) == (1, True)


def test_a_full_disk_leaves_no_file_that_blocks_the_same_command(tmp_path):
    members, file = trio.run(Members().start), tmp_path / "shares"
    with patch("os.fsync", side_effect=OSError(errno.ENOSPC, "No space")):
        assert f"{file}: No space" in command(members["a"], members.shares, file).stderr
    assert not file.exists()
    assert command(members["a"], members.shares, file).exit_code == 0
