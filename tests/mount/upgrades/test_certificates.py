"""A certificate of release 0.3.0 renews itself in a mixed cluster, and OpenSSL judges the files."""

from contextlib import closing

from tests.support.mount import releases
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.sizes import long_only

PLACE = "secrets/pki/roles/web/a.example"


@long_only
def test_renewals_go_on_beside_an_old_member_a_sealed_one_an_outage_and_a_restart():
    with closing(releases.THIRD()) as release, Cluster(3) as cluster:
        old, first, second = cluster
        release.used_by(old)
        open_secrets(cluster.start())
        first.aspen("secrets", "write", "pki/root/generate/internal", "common_name=CA", "key_type=ec")
        first.aspen("secrets", "write", "pki/roles/web", "allow_any_name=true", "key_type=ec", "ttl=10s")
        key = old.sh(f"mkdir {PLACE} && openssl pkey -pubout -in {PLACE}/key.pem")

        def wait_for_renewal():
            before = old.sh(f"cat {PLACE}/expires")
            cluster.wait_for(lambda: old.sh(f"sleep 0.5; cat {PLACE}/expires") > before)
            assert old.sh(f"openssl x509 -noout -pubkey -in {PLACE}/cert.pem") == key
            old.sh(f"openssl verify -no_check_time -CAfile secrets/pki/ca.pem {PLACE}/cert.pem")

        def warns():
            return "certificates will expire without renewal" in str(second.call("status")["warnings"])

        wait_for_renewal()
        first.aspen("secrets", "seal")
        wait_for_renewal()
        cluster.isolate(second)
        cluster.wait_for(warns)
        assert "\naspen_secrets_certificates_unrenewed 1\n" in second.sh("cat cluster/metrics")
        cluster.mend()
        cluster.wait_for(lambda: not warns())
        second.restart()
        cluster.wait_healthy()
        wait_for_renewal()
        second.aspen("secrets", "write", "pki/roles/web", "allow_any_name=true", "key_type=ec", "ttl=1h")
        second.sh(
            f"touch {PLACE} && openssl x509 -checkend 600 -in secrets/pki/files/0/web/a.example/cert.pem"
        )
        assert b"renewal" in second.aspen("audit", "tail", "--path", "pki/issue/web")
        second.aspen("secrets", "delete", "pki/files/0/web/a.example")
        assert old.sh("ls secrets/pki/roles/web") == "csr\n"
