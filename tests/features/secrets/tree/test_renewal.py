"""Certificates in the mount renew themselves: two nodes on one store, under a clock that the test sets."""

import hashlib
import json
import math

import pytest
import trio
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_ssh_public_identity

from aspenfs import errors
from aspenfs.features.access.core.audit.records import NoAudit
from aspenfs.features.secrets.core.engines import SecretsCore
from aspenfs.features.secrets.core.pki.owned import OwnedName
from aspenfs.features.secrets.core.pki.renewal import FORMER_MAX, Renewal
from aspenfs.features.secrets.service.renewer import CertificateRenewer
from aspenfs.features.secrets.tree.tree import SecretsTree
from aspenfs.host.accounts import HostAccount
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.vfs.tree import SetAttr
from tests.features.secrets.core.pki.place import certificate, csr
from tests.features.secrets.tree.user import AREAS, User
from tests.support.secrets.cores import KeysHere, Secrets
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.wrong_clock import just_jumped

PLACE = "pki/roles/web/a.example"
ROW = "files/1000/web/a.example"
RULE = "auth/unix/users/web"
TOUCH = SetAttr(mtime_ns=1)


class SharedStore(MemoryStore):
    is_only_member = False


class Node(Secrets, NoAudit):
    """A node that is its own audit trail. `user` is the account www, which owns the certificate."""

    def __init__(self, name, store, clock):
        self.store, self.clock, self.records = store, clock, []
        self.accounts = {"1000": HostAccount(1000, "www", ("1000",))}
        self.core = SecretsCore(
            store=store,
            keys=KeysHere(),
            clock=clock,
            entropy=SystemEntropy(),
            host=lambda: name,
            audit=self,
            accounts=self.accounts.get,
        )
        self.user = User(self, SecretsTree(self.core, AREAS, None, new_event=trio.Event), 1000)
        self.renewer = CertificateRenewer(self.core, tuple)

    def write(self, access):
        self.records.append(access)

    def renewals(self):
        return [one.result for one in self.records if "renewal" in one.details]

    def warning(self):
        return "".join(one.cause for one in self.renewer.warnings())

    async def pki(self):
        return (await self.core.opened().route("pki/ca"))[1].mount

    async def stored(self, row=ROW):
        return json.loads((await (await self.pki()).storage.get(row)).value)

    async def as_of_release_3(self):
        row = json.dumps(dict(list((await self.stored()).items())[:5]))
        await (await self.pki()).storage.commit({ROW: row.encode()})


async def after(seconds, *nodes):
    """Lets time pass and the nodes work. Returns whether the certificate was renewed."""
    before = (await nodes[0].stored())["certificate"]
    nodes[0].clock.advance_ms(seconds * 1000)
    for node in nodes:
        await node.renewer.renew_due()
    return (await nodes[0].stored())["certificate"] != before


def on_two_nodes(body):
    """Runs `body` at once, after www has made a certificate of two minutes on the first node."""

    async def main():
        clock = FakeClock()
        store = SharedStore(clock, FakeEntropy(), trio.Event)
        a, b = await Node("a", store, clock).init(), Node("b", store, clock)
        await b("update", "sys/unseal", {"key": a.shares[0]})
        await a("update", "pki/root/generate/internal", {"common_name": "CA", "key_type": "ec", "ttl": "1h"})
        await a("update", "pki/roles/web", {"allow_any_name": True, "key_type": "ec", "ttl": "2m"})
        await a("update", "sys/policies/acl/web", {"policy": 'path "pki/+/web" {capabilities=["update"]}'})
        await a("update", RULE, {"uid": 1000, "policies": ["web"]})
        await a.user.mkdir(PLACE)
        assert not await after(0, a, b)
        await body(a, b)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_one_node_renews_after_half_of_the_lifetime_and_keeps_key_and_inode():
    @on_two_nodes
    async def _(a, b):
        file = f"{PLACE}/cert.pem"
        old, attr, key = (
            await b.user.read(file),
            await b.user.stat(file),
            await b.user.read(f"{PLACE}/key.pem"),
        )
        assert [await after(59, b, a), await after(1, b, a), await after(20, b, a)] == [False, True, False]
        old, new = certificate(old.decode()), certificate((await b.user.read(file)).decode())
        assert (new.not_valid_after_utc - old.not_valid_after_utc).seconds == 60
        assert (new.public_key(), new.subject, list(new.extensions)) == (
            old.public_key(),
            old.subject,
            list(old.extensions),
        )
        assert await b.user.read(f"{PLACE}/key.pem") == key
        now = await b.user.stat(file)
        assert (now.ino, now.mtime_ns) == (attr.ino, attr.mtime_ns + 60 * 10**9)
        assert (a.renewals(), b.renewals(), a.warning(), b.warning()) == (["ok"], [], "", "")
        assert not (await a.pki()).storage.names("revoked/")


@pytest.mark.parametrize("rival", ["renewal", "rmdir"])
def test_a_node_that_comes_second_stores_nothing(rival):
    @on_two_nodes
    async def _(a, b):
        late = await Renewal.of(b.core, "pki", await b.pki(), OwnedName.of_row(ROW))
        await (after(60, a) if rival == "renewal" else a.user.rmdir(PLACE))
        rows = a.store.range(b"s/", b"s0")
        with pytest.raises((errors.Conflict, errors.InvalidArgument)):
            await late.run()
        assert a.store.range(b"s/", b"s0") == rows


def test_another_node_stands_in_only_where_the_owner_may_issue():
    @on_two_nodes
    async def _(a, b):
        assert await after(72, b)
        await a("update", RULE, {"uid": 1000, "policies": ["web"], "hosts": ["b"]})
        assert (await after(72, a), a.warning()) == (False, "")
        assert not await after(8, a)
        assert "no node has renewed it" in a.warning()
        assert (await after(0, b, a), a.warning()) == (True, "")


@pytest.mark.parametrize(
    ("cause", "change"),
    [
        ("no policy allows", ("delete", RULE)),
        ("disabled", ("update", "identity/entity", {"name": "www", "disabled": True})),
        ("unknown role", ("delete", "pki/roles/web")),
        ("not allowed", ("patch", "pki/roles/web", {"allow_any_name": False})),
        ("keys of type", ("patch", "pki/roles/web", {"key_type": "ed25519"})),
        ("not_after", ("patch", "pki/roles/web", {"not_after": "2023-11-14T22:15:20Z"})),
        ("revoked", ("update", "pki/issuer/default/revoke")),
    ],
)
def test_a_refusal_is_a_warning_at_once_and_one_audit_record(cause, change, caplog):
    @on_two_nodes
    async def _(a, b):
        digest = hashlib.sha256(await a.user.read(f"{PLACE}/cert.pem")).hexdigest()[:12]
        await a(*change)
        await after(0, a)
        assert f"{digest} of uid 1000" in a.warning()
        assert not any(name in a.warning() for name in ("web", "a.example"))
        [line] = [line for line in caplog.messages if digest in line]
        assert cause in line.partition(f"pki/{ROW}")[2]
        assert a.renewer.series() == {
            "certificates_unrenewed": 1,
            f'certificate_unrenewed_expiry_timestamp_seconds{{id="{digest}",uid="1000"}}': 1_700_000_120,
        }
        a.records.clear()
        assert not any([await after(60, a, b) for _ in range(3)])
        assert [(one.uid, one.result == "ok") for one in a.records] == [(1000, False)]
        assert await a.renewer.renew_due() == math.inf
        await a("delete", f"pki/{ROW}")
        await a.renewer.renew_due()
        assert not a.warning()


@pytest.mark.parametrize(
    "account", [None, HostAccount(1000, "eve", ("1000",)), HostAccount(1000, "www", ("7",))]
)
def test_renewals_pause_while_the_account_is_deleted_reused_or_out_of_its_group(account):
    @on_two_nodes
    async def _(a, b):
        await a("delete", RULE)
        await a("update", RULE, {"gid": 1000, "policies": ["web"]})
        a.accounts["1000"] = account
        assert not await after(60, a)
        a.accounts.update(b.accounts)
        assert await after(100, a)


@pytest.mark.parametrize("is_former", [False, True])
def test_a_revoked_key_is_never_certified_again_even_after_tidy(is_former):
    @on_two_nodes
    async def _(a, b):
        first = (await a.stored())["certificate"]
        if is_former:
            assert await after(60, a)
        await a("update", "pki/revoke", {"certificate": first})
        if is_former:
            assert not await after(65, a)
        else:  # no node has seen the revocation
            a.clock.advance_ms(125_000)
        await a("update", "pki/tidy", {"tidy_revoked_certs": True, "safety_buffer": 1})
        assert not (await a.pki()).storage.names("revoked/")
        assert not await after(20, a, b)
        with pytest.raises(errors.InvalidArgument, match="revo"):
            await a.user.change(PLACE, TOUCH)


def test_the_end_of_an_issuer_is_announced_and_its_successor_takes_over():
    @on_two_nodes
    async def _(a, b):
        assert await after(2400, a)
        assert "its issuer expires at 2023-11-14T23:13:20Z" in a.warning()
        assert [await after(1100, a), await after(60, a)] == [True, False]
        await a("update", "pki/root/rotate/internal", {"common_name": "Next", "key_type": "ec"})
        await a("update", "pki/root/replace", {"default": "next"})
        assert (await after(0, a), a.warning()) == (True, "")
        assert await a.user.read(f"{PLACE}/chain.pem") == await a.user.read("pki/ca.pem")


@pytest.mark.parametrize("role", [{}, {"generate_lease": True}, {"no_store": True}])
def test_the_storage_does_not_grow(role):
    @on_two_nodes
    async def _(a, b):
        await a("patch", "pki/roles/web", role)
        sizes = []
        for _ in range(8):
            assert await after(61, a)
            await a.core.opened().leases.tidy(a.clock.time_ns())
            sizes.append((len(a.store.range(b"s/", b"s0")), len((await a.stored())["former"])))
        assert sizes[3] == sizes[-1]
        assert a.core.opened().leases.has_below("pki") == ("generate_lease" in role)


def test_the_owner_renews_by_touch_and_rmdir_revokes_every_valid_certificate():
    @on_two_nodes
    async def _(a, b):
        for _ in range(FORMER_MAX):
            await a.user.change(PLACE, TOUCH)
        with pytest.raises(errors.Busy):
            await a.user.change(PLACE, TOUCH)
        assert await after(60, a)
        await a("delete", "pki/roles/web")
        await a.user.rmdir(PLACE)
        assert len((await a.pki()).storage.names("revoked/")) == FORMER_MAX + 2


def test_an_owner_who_may_no_longer_issue_neither_renews_nor_revokes():
    @on_two_nodes
    async def _(a, b):
        await a("update", "sys/policies/acl/web", {"policy": 'path "pki/sign/web" {capabilities=["update"]}'})
        with pytest.raises(errors.AccessDenied):
            await a.user.change(PLACE, TOUCH)
        with pytest.raises(errors.AccessDenied):
            await a.user.rmdir(PLACE)


def test_a_row_of_the_last_release_is_renewed_by_a_host_that_knows_its_owner():
    @on_two_nodes
    async def _(a, b):
        await a.as_of_release_3()
        await a("update", "identity/entity", {"name": "www"})
        b.accounts.clear()
        assert [await after(72, b), await after(0, a)] == [False, True]


def test_a_signed_request_is_renewed_and_its_name_cannot_forge_a_metric():
    @on_two_nodes
    async def _(a, b):
        await a.user.write('pki/roles/web/csr/"\n.csr', csr("b.example").encode())
        await after(60, a)
        new = certificate((await a.user.read('pki/roles/web/csr/"\n.pem')).decode())
        assert (new.subject.rfc4514_string(), new.not_valid_after_utc.timestamp()) == (
            "CN=b.example",
            1_700_000_180,
        )


def test_the_task_sleeps_while_sealed_and_wakes_at_the_unseal():
    @on_two_nodes
    async def _(a, b):
        await a.core.close()
        a.clock.advance_ms(60_000)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.renewer.run)
            await trio.sleep(10)
            assert trio.lowlevel.current_statistics().seconds_to_next_deadline == math.inf
            await a("update", "sys/unseal", {"key": a.shares[0]})
            await trio.sleep(10)
            assert a.renewals() == ["ok"]
            assert 50 <= trio.lowlevel.current_statistics().seconds_to_next_deadline <= 60
            nursery.cancel_scope.cancel()


def test_only_administrators_see_all_certificates_and_they_see_no_key():
    @on_two_nodes
    async def _(a, b):
        root, file = User(b, b.user.tree, 0), f"pki/{ROW}/full.pem"
        assert await root.names("pki/files") == ["1000"]
        assert await root.names(f"pki/{ROW}") == ["cert.pem", "chain.pem", "expires", "full.pem"]
        before = await root.stat(file)
        assert await after(60, a)
        assert (await root.stat(file)).mtime_ns > before.mtime_ns
        assert await root.read(file) == await a.user.read(f"{PLACE}/full.pem")
        with pytest.raises(errors.NotFound):
            await root.read(f"pki/{ROW}/key.pem")
        with pytest.raises(errors.NotFound):
            await root.read(f"pki/{ROW}/combined.pem")
        with pytest.raises(errors.NotFound):
            await (await root.other({"pki/*": "read"})).stat("pki/files")


async def ahead_of(node, voter_count):
    """Returns another member, whose clock has just jumped a year ahead. The CA is valid by that clock too."""
    lasting = {"common_name": "Next", "key_type": "ec", "ttl": "87600h"}
    issuer = (await node("update", "pki/root/generate/internal", lasting)).data["issuer_id"]
    await node("update", "pki/root/replace", {"default": issuer})
    wrong = Node("wrong", node.store, just_jumped(node.clock, voter_count))
    await wrong("update", "sys/unseal", {"key": node.shares[0]})
    return wrong


async def run_renewer(node):
    with trio.move_on_after(1):  # of virtual time
        await node.renewer.run()


@pytest.mark.parametrize("engine", ["pki", "ssh"])
def test_a_member_whose_clock_has_just_jumped_signs_by_the_time_of_the_majority(engine):
    @on_two_nodes
    async def _(a, b):
        if engine == "pki":
            issued = await (await ahead_of(a, 3))("update", "pki/issue/web", {"common_name": "b.example"})
            end_s = issued.data["expiration"]
        else:
            await a("update", "sys/mounts/hosts", {"type": "ssh"})
            await a("update", "hosts/config/ca", {"key_type": "ed25519"})
            role = {"key_type": "ca", "allow_user_certificates": True, "allowed_users": "*", "ttl": "2m"}
            await a("update", "hosts/roles/web", role)
            wanted = {"key_type": "ed25519", "valid_principals": "www"}
            issued = await (await ahead_of(a, 3))("update", "hosts/issue/web", wanted)
            end_s = load_ssh_public_identity(issued.data["signed_key"].strip().encode()).valid_before
        assert end_s == a.clock.time_ns() // 10**9 + 120


def test_while_no_majority_agrees_on_the_time_nothing_is_renewed_by_the_clock_that_is_ahead():
    @on_two_nodes
    async def _(a, b):
        wrong, before = await ahead_of(a, 2), await a.stored()
        await run_renewer(wrong)
        assert await a.stored() == before
        await a("read", "pki/crl")
        crl = x509.load_der_x509_crl((await wrong("read", "pki/crl")).body)
        assert crl.last_update_utc.timestamp() <= a.clock.time_ns() / 1e9


def test_a_certificate_from_the_future_is_replaced_only_when_a_majority_confirms_the_time():
    @on_two_nodes
    async def _(a, b):
        wrong = await ahead_of(a, 2)
        await wrong.user.change(PLACE, TOUCH)
        assert not await after(0, a)
        await run_renewer(await ahead_of(a, 3))
        assert (await a.stored())["expiration"] == a.clock.time_ns() // 10**9 + 120
