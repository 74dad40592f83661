"""A member whose clock is wrong deletes and signs nothing by it.

With ASPEN_TEST_LONG, the clock of a follower and then that of the leader is a year ahead for ten minutes.
"""

import json
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from cryptography import x509

from tests.support.mount.clusters import Cluster
from tests.support.mount.file_history import take_moment
from tests.support.mount.jumping import sitecustomize
from tests.support.mount.mounting import ROOT
from tests.support.sizes import sized
from tests.support.waiting import pause, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
DAY_S = 86_400
YEAR_S = 365 * DAY_S
WRONG_S = sized(13, long=600)  # the slowest of the tasks that react to a jump looks every ten seconds
SITE = "secrets/pki/roles/web/www.example.com"
# The CRL is read first, since a read renews one that is due.
VERIFY = f"openssl verify -crl_check -CRLfile secrets/pki/crl.pem -CAfile secrets/pki/ca.pem {SITE}/cert.pem"
FILL = """
aspen trash keep 7d
aspen snapshot schedule daily=1
aspen topic create events --max-age 1d && aspen topic publish events first
aspen topic create jobs --queue && aspen topic publish jobs first
aspen hook put keeps-the-journal --on kv.expired --topic events
echo old > files/report; echo removed > files/removed; rm files/removed
echo spared > kv/conf; echo replaced > kv/conf; echo 1 > kv/other; aspen kv history --erase other
echo present > kv/conf
aspen kv put leased 1 --lease "$(aspen kv lease grant 1d)"
aspen secrets write secret/metadata/db delete_version_after=24h && aspen secrets put secret/db password=1
aspen forge create demo
echo unreachable | git --git-dir forge/demo.git hash-object -w --stdin > files/object
"""


@contextmanager
def with_clocks(count):
    """Yields a started cluster, in which `set_clock` changes the clock of single members."""
    with Cluster(count, network=Loopback(count), deadline_s=4 * WRONG_S + 290) as cluster:
        for node in cluster:
            (node.base / "clock").write_bytes(bytes(8))
            places = f"{Path(sitecustomize.__file__).parent}:{ROOT}"
            node.extra |= {sitecustomize.CLOCK: str(node.base / "clock"), "PYTHONPATH": places}
        cluster.start()
        first = cluster[1]
        key = ask(first, "sys/init", secret_shares=1, secret_threshold=1)["data"]["keys"][0]
        for node in cluster:
            node.catch_up()
            node.aspen("secrets", "unseal", stdin=key.encode(), check=node is not first)
        ask(first, "pki/root/generate/internal", common_name="CA", key_type="ec", ttl="87600h")
        ask(first, "pki/roles/web", allowed_domains="example.com", allow_subdomains=True, key_type="ec")
        yield cluster


def set_clock(node, ahead_s):
    with open(node.base / "clock", "r+b") as file:
        file.write((ahead_s * 10**9).to_bytes(8, signed=True))


def ask(node, path, operation="update", **data):
    return node.call("secrets.request", operation=operation, path=path, data=data)


def conditions(node):
    return {one["name"] for one in json.loads(node.aspen("status", "--json", check=False))["conditions"]}


def is_valid(node):
    return node.sh(f"{VERIFY} 2>&1", check=False).endswith(": OK\n")


def fill(node):
    """Gives each tree something that expires within a year. Returns a function that reads all of it."""
    node.sh(f"mkdir {SITE}\n{FILL}")
    ask(node, "pki/config/auto-tidy", enabled=True, tidy_cert_store=True, tidy_revoked_certs=True)
    serial = ask(node, "pki/issue/web", common_name="stolen.example.com")["data"]["serial_number"]
    ask(node, "pki/revoke", serial_number=serial)
    ask(node, "transit/keys/app", auto_rotate_period="720h")
    token = ask(node, "auth/token/create", policies=["default"], ttl="24h")["auth"]["accessor"]
    ask(node, "sys/auth/approle", type="approle")
    ask(node, "auth/approle/role/app", secret_id_ttl="24h")
    ask(node, "auth/approle/role/app/secret-id")
    ask(node, "identity/entity", name="guest")
    node.aspen("identity", "until", "guest", "2w")
    moment = take_moment(node)
    node.sh("echo new > files/report")
    take_moment(node)
    assert wait_for(lambda: node.sh("ls .snapshots"))
    snapshot = node.sh("ls .snapshots").strip()
    first_revision = json.loads(node.aspen("kv", "get", "--json", "conf"))["mod_revision"]

    def read(member):
        script = f"""
            aspen trash list --json; aspen kv history conf --json; aspen kv get leased; aspen kv retention
            aspen watch kv/conf --from-revision {first_revision} --count 1
            aspen topic list --json; cat secrets/secret/db {SITE}/cert.pem
            cat '.snapshots/{moment}/files/report'; ls -d .snapshots/{snapshot} .snapshots/*
            git --git-dir forge/demo.git cat-file -p "$(cat files/object)"
        """
        return {
            "mount": member.sh(script).splitlines(),
            "token": ask(member, "auth/token/lookup-accessor", accessor=token)["data"]["expire_time"],
            "secret IDs": ask(member, "auth/approle/role/app/secret-id", "list")["data"],
            "guest": ask(member, "identity/entity/name/guest", "read")["data"]["disabled"],
            "certificates": ask(member, "pki/certs", "list")["data"],
            "revoked": ask(member, "pki/certs/revoked", "list")["data"],
            "transit": ask(member, "transit/keys/app", "read")["data"]["latest_version"],
        }

    return read


def wait_within_one_day(seconds):
    """Waits until midnight has passed if it is near, since the schedule would replace the daily snapshot."""
    left_s = -time.time() % DAY_S
    if left_s < seconds:
        pause(left_s + 1)


@pytest.mark.timeout(2 * WRONG_S + 300)
def test_nothing_is_missing_or_invalid_after_a_follower_and_the_leader_were_a_year_ahead():
    wait_within_one_day(2 * WRONG_S + 120)
    with with_clocks(3) as cluster:
        read = fill(cluster[1])
        before = read(cluster[1])
        leader = cluster.wait_leader()
        follower, witness = (node for node in cluster if node is not leader)
        for wrong in (follower, leader):
            set_clock(wrong, YEAR_S)
            assert wait_for(lambda: "clock_wrong" in conditions(witness))
            wrong.sh("cat secrets/pki/crl.pem; date > files/meanwhile")
            pause(WRONG_S)
            assert cluster.wait_leader() is leader
            assert is_valid(witness)
            assert ask(wrong, "auth/token/create", ttl="1h")["auth"]["lease_duration"] == 3600
            issued = ask(wrong, "pki/sign-verbatim", csr=request_of(witness), ttl="1h")["data"]
            assert abs(issued["expiration"] - time.time() - 3600) < 60
            before["certificates"]["keys"].append(issued["serial_number"])
            set_clock(wrong, 0)
        cluster.wait_healthy()
        before["certificates"]["keys"].sort()
        for node in cluster:
            assert read(node) == before
            assert is_valid(node)
        assert b"the same state" in leader.aspen("check", "--cluster")


def request_of(node):
    return node.sh(f"openssl req -new -key {SITE}/key.pem -subj /CN=other.example.com")


def test_without_an_agreeing_majority_deletions_wait_and_revocations_do_not():
    with with_clocks(2) as cluster:
        wrong, right = cluster  # the first one runs the maintenance
        right.sh(f"mkdir {SITE}; aspen trash keep 2s")
        certificate = right.sh(f"cat {SITE}/cert.pem")
        serial = ask(right, "pki/issue/web", common_name="stolen.example.com")["data"]["serial_number"]
        assert is_valid(right)
        set_clock(wrong, 60 * DAY_S)
        assert wait_for(lambda: all("expiry_waiting" in conditions(node) for node in cluster))
        right.sh("echo 1 > files/removed; rm files/removed")
        ask(right, "pki/revoke", serial_number=serial)
        crl = x509.load_pem_x509_crl(wrong.sh("cat secrets/pki/crl.pem").encode())
        assert crl.get_revoked_certificate_by_serial_number(int(serial.replace(":", ""), 16))
        pause(13)
        assert is_valid(right)
        assert right.sh(f"cat {SITE}/cert.pem") == certificate
        assert "removed" in right.sh("aspen trash list")
        set_clock(wrong, 0)
        assert wait_for(lambda: "removed" not in right.sh("aspen trash list --json"))
        # The member that deletes knows of its own correction first, and the other one at its next comparison.
        assert wait_for(lambda: "expiry_waiting" not in conditions(right))


def sign_in_the_future(cluster):
    cluster[1].sh(f"mkdir {SITE}")
    for node in cluster:
        set_clock(node, 20 * DAY_S)
    assert wait_for(lambda: "not yet valid" in cluster[1].sh(f"touch {SITE}; {VERIFY} 2>&1", check=False))
    for node in cluster:
        set_clock(node, 0)


def test_what_starts_in_the_future_is_replaced_when_several_members_confirm_the_time():
    with with_clocks(2) as cluster:
        sign_in_the_future(cluster)
        assert wait_for(lambda: is_valid(cluster[2]))


def test_a_node_alone_only_warns_of_what_starts_in_the_future():
    with with_clocks(1) as cluster:
        (node,) = cluster
        sign_in_the_future(cluster)
        node.aspen("restart")  # otherwise it looks at its CRLs only once a minute

        def status():
            return node.aspen("status", check=False).decode()

        assert wait_for(lambda: "certificates start in the" in status() and "CRLs start in the" in status())
        assert not is_valid(node)
        node.sh(f"touch {SITE}; aspen secrets read pki/crl/rotate")
        assert is_valid(node)
        assert wait_for(lambda: "certificates start in the" not in status())
