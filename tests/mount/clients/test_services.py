"""What a service needs on a client: its environment file and its certificate. Neither they nor its inotify
watches reach beyond the export. tests/mount/events/test_inotify.py has the events.
"""

from contextlib import closing

import pytest

from aspenfs.features.client_mounts.core import credentials
from aspenfs.features.client_mounts.core.protocol import Notice
from tests.support.mount.bare_client import BareClient, running_loop, top
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN
from tests.support.mount.networks import ProxyNetwork
from tests.support.sizes import long_only
from tests.support.waiting import pause, wait_for

ROLE = "secrets/pki/roles/web"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, network=ProxyNetwork(1)) as cluster:
        open_secrets(cluster.start())
        cluster[1].aspen("secrets", "write", "pki/root/generate/internal", "common_name=CA", "key_type=ec")
        cluster[1].aspen("secrets", "write", "pki/roles/web", "allow_any_name=true", "key_type=ec", "ttl=4s")
        yield cluster


@pytest.fixture
def member(cluster):
    cluster.extend()
    return cluster[1]


@pytest.fixture
def connect(member):
    """Connects a client without a kernel, with a line of credentials and perhaps another token."""
    clients = []

    def connect(line, **other):
        shown = credentials.decode(line.encode())._replace(**other)
        clients.append(BareClient(loop, member.network.listen(1), shown))
        return clients[-1]

    with running_loop() as loop:
        yield connect
        for client in clients:
            client.close()


def token(member, rules):
    member.aspen("secrets", "policy", "put", "wide", "-", stdin=rules.encode())
    made = member.aspen(
        "secrets", "write", "auth/token/create-orphan", "policies=wide", "--field=client_token"
    )
    return made.decode().strip()


def test_a_certificate_renews_itself_and_belongs_to_one_export(member, connect):
    assert "cannot be read-only" in member.refused("export", "create", "web", f"{ROLE}:ro")
    member.sh(f"mkdir {ROLE}/roots.example")
    line, place = make_export(member, "web", ROLE), f"{ROLE}/a.example"
    with closing(ClientHost(1, member.network)) as host:
        first = host.attach(line).sh(f"mkdir {place}; cat {place}/cert.pem")
        assert host.sh(f"ls {ROLE}") == "a.example\n"
        assert wait_for(lambda: (host.mountpoint / place / "cert.pem").read_text() != first)
        host.sh(f"openssl verify -no_check_time -CAfile secrets/pki/ca.pem {place}/cert.pem")
        trust = "-CAfile secrets/pki/roots.pem -crl_check_all -CRLfile secrets/pki/crls.pem"
        host.sh(f"openssl verify -no_check_time {trust} {place}/cert.pem")
        key = host.sh(f"openssl pkey -pubout -in {place}/key.pem")
        assert key == host.sh(f"openssl pkey -pubout -in {place}/key.pkcs8.pem")
        assert key == host.sh(f"openssl x509 -noout -pubkey -in {place}/full.pem")
        assert key == host.sh(f"openssl pkey -pubout -in {place}/combined.pem")
        combined = host.sh(f"cat {place}/combined.pem")
        assert first not in combined
        assert combined.count("BEGIN CERTIFICATE") == 2
        assert host.sh(f"cd {ROLE}; mkdir b.example; touch b.example && rmdir b.example; ls") == "a.example\n"

    rules = 'path "exports/web" { capabilities = ["read"] } path "pki/issue/*" { capabilities = ["update"] }'
    stranger = connect(line, token=token(member, rules))
    assert stranger.verdict("open", connect(line).find(ROLE, "a.example/key.pem"), 1, 0, True) != "ok"

    member.aspen("export", "delete", "web")
    assert connect(make_export(member, "web", ROLE)).call("listing", top(ROLE), None, None).result[1] == ()
    pause(3)  # a renewal would end the warning that dates from the time without any export
    assert wait_for(lambda: "its owner may not issue it" in str(member.call("status")["warnings"]))


@pytest.mark.parametrize("tree", ["files", "kv"])
def test_a_watch_shows_no_name_that_its_client_may_not_list(member, connect, tree):
    member.sh(f"cd {tree}; umask 022; mkdir -p in/leaves in/closes in/open out; mkdir -m 711 in/shut")
    client = connect(make_export(member, tree, f"{tree}/in:ro", "--user", "nobody"))
    watches = enumerate(("shut", "leaves", "closes", "open"))
    calls = [("watch", key, client.find(f"{tree}/in", name), 0, True) for key, name in watches]
    assert client.verdicts(calls) == ["AccessDenied", "ok", "ok", "ok"]
    member.sh(f"""set -e; cd {tree}; mv in/leaves out; chmod 700 in/closes
        echo | tee out/leaves/hidden in/closes/hidden out/hidden; mv out/hidden in/open/last""")
    assert wait_for(lambda: any("last" in str(one) for one in client.notices if one[0] == Notice.WATCHED))
    assert "hidden" not in str([one for one in client.notices if one[0] == Notice.WATCHED])


def test_environment_files_do_not_open_an_engine_that_takes_their_name(member, connect):
    member.aspen("secrets", "put", "secret/app/db", "A=exported")
    line = make_export(member, "env", "secrets/secret/app:ro")
    member.aspen("secrets", "write", "sys/mounts/.env", "type=kv")
    member.aspen("secrets", "put", ".env/secret/app/db", "A=outside")
    client = connect(line, token=token(member, 'path "*" { capabilities = ["read", "list"] }'))
    assert b"exported" in client.content(client.find("secrets/.env/secret/app", "db"))


@long_only
def test_a_client_with_bg_says_why_it_waits_and_mounts_when_it_is_admitted(cluster, member):
    with closing(ClientHost(1, member.network)) as host:
        host.attach(make_export(member, "late", "files")).stop()
        member.aspen("secrets", "seal")
        try:
            options = f"state_dir={host.state},client={host.credentials_file},bg"
            said = host.run(str(BIN / "mount.aspen"), "demo", str(host.mountpoint), "-o", options).stderr
            assert b"is not mounted yet" in said
            assert wait_for(lambda: b"the secrets are sealed" in host.aspen("status", check=False))
        finally:
            member.new_log()  # it has a warning about the seal
            open_secrets(cluster)
        assert wait_for(host.is_mounted)
        assert host.sh("ls") == "files\n"
