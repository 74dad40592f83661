"""All that hvac does with PKI, over HTTP, on a whole core."""

import time
from collections.abc import Iterator, Sequence
from typing import Any

import hvac
import hvac.exceptions
import pytest
from starlette.routing import BaseRoute

from aspenfs.features.access.web import vault
from tests.features.secrets.core.pki.place import Openssl, certificate, csr
from tests.support.secrets.cores import Secrets
from tests.support.web.serving import served

EC = {"key_type": "ec"}


@pytest.fixture
def client() -> Iterator[hvac.Client]:
    secrets = Secrets()
    secrets.clock.set_wall_ahead_ms((time.time_ns() - secrets.clock.now_ns) // 1_000_000)

    def routes() -> Sequence[BaseRoute]:
        return vault.routes(secrets.core)

    with served(routes) as server:
        client = hvac.Client(f"http://127.0.0.1:{server.port}")
        made = client.sys.initialize(secret_shares=1, secret_threshold=1)
        client.token = made["root_token"]
        if client.sys.is_sealed():
            client.sys.submit_unseal_keys(made["keys_base64"])
        yield client


def test_hvac_runs_an_authority_with_an_intermediate(client: hvac.Client, openssl: Openssl) -> None:
    client.sys.enable_secrets_engine("pki", path="below")
    client.sys.tune_mount_configuration("below", max_lease_ttl="20000h")
    pki = client.secrets.pki
    urls = {"issuing_certificates": ["http://a.example.com/ca"], "crl_distribution_points": ""}
    assert pki.set_urls(urls)["data"]["issuing_certificates"] == urls["issuing_certificates"]
    root = pki.generate_root("internal", "Example Root", {**EC, "ttl": "87600h"})["data"]
    request = pki.generate_intermediate("internal", "Example Issuing", dict(EC), mount_point="below")
    signed = pki.sign_intermediate(request["data"]["csr"], "Example Issuing", {"ttl": "43800h"})["data"]
    pki.set_signed_intermediate(signed["certificate"], mount_point="below")

    role = {**EC, "allowed_domains": ["example.com"], "allow_subdomains": True}
    assert pki.create_or_update_role("web", role, mount_point="below")["data"]["allow_subdomains"]
    assert pki.list_roles(mount_point="below")["data"]["keys"] == ["web"]
    assert pki.read_role("web", mount_point="below")["data"]["allowed_domains"] == ["example.com"]
    year = {"ttl": "8760h"}  # the mount is tuned to allow it
    leaf = pki.generate_certificate("web", "www.example.com", year, mount_point="below")["data"]
    assert leaf["expiration"] - time.time() > 8759 * 3600
    with pytest.raises(hvac.exceptions.InvalidRequest, match=r"www\.example\.org not allowed by this role"):
        pki.generate_certificate("web", "www.example.org", mount_point="below")

    crls = "\n".join(pki.read_crl(mount_point=mount) for mount in ("pki", "below"))
    chain = pki.read_ca_certificate_chain(mount_point="below")
    assert chain == signed["certificate"]
    verified = openssl.verify(
        leaf["certificate"], root["certificate"], "-crl_check_all", untrusted=chain, crl=crls
    )
    assert verified.returncode == 0, verified
    revoked = pki.revoke_certificate(leaf["serial_number"], mount_point="below")["data"]
    shown = pki.read_certificate(leaf["serial_number"], mount_point="below")["data"]
    assert shown["revocation_time"] == revoked["revocation_time"]
    assert leaf["serial_number"] in pki.list_certificates(mount_point="below")["data"]["keys"]
    pki.delete_role("web", mount_point="below")
    with pytest.raises(hvac.exceptions.InvalidPath):
        pki.read_role("web", mount_point="below")


def test_hvac_does_everything_else(client: hvac.Client) -> None:
    pki = client.secrets.pki
    assert pki.read_ca_certificate() == ""
    root = pki.generate_root("exported", "Example Root", dict(EC))["data"]
    assert pki.read_ca_certificate() == root["certificate"]
    assert pki.read_crl_configuration()["data"]["expiry"] == "72h"
    assert pki.set_crl_configuration("48h", False)["data"]["expiry"] == "48h"
    assert pki.rotate_crl()["data"]["success"]
    assert pki.read_urls()["data"]["ocsp_servers"] == []
    pki.create_or_update_role("any", {**EC, "allow_any_name": True})
    signed = pki.sign_certificate("any", csr("a.test"), "a.test")["data"]
    assert certificate(signed["certificate"]).issuer == certificate(root["certificate"]).subject
    pki.sign_verbatim(csr("Anything"))
    pki.sign_verbatim(csr("Anything"), "any")
    pki.sign_self_issued(root["certificate"])
    assert pki.tidy({"tidy_cert_store": True}).status_code == 202
    assert pki.read_issuer("default")["data"]["issuer_id"] == root["issuer_id"]
    assert pki.list_issuers()["data"]["keys"] == [root["issuer_id"]]
    pki.update_issuer("default", {"issuer_name": "first"})
    assert pki.read_issuer("first")["data"]["issuer_name"] == "first"
    assert pki.revoke_issuer("first")["data"]["revoked"]
    pki.delete_issuer("first")
    with pytest.raises(hvac.exceptions.InternalServerError):
        pki.read_issuer("first")
    pki.delete_root()
    pki.submit_ca_information(f"{root['certificate']}\n{root['private_key']}")
    assert pki.read_ca_certificate() == root["certificate"]


def test_policies_guard_issuing_and_leave_the_crl_open(client: hvac.Client) -> None:
    pki = client.secrets.pki
    pki.generate_root("internal", "Example Root", dict(EC))
    for name in ("web", "db"):
        pki.create_or_update_role(name, {**EC, "allow_any_name": True})
    client.sys.create_or_update_policy("web", 'path "pki/issue/web" { capabilities = ["update"] }')
    other = hvac.Client(client.url, client.auth.token.create(policies=["web"])["auth"]["client_token"])
    other.secrets.pki.generate_certificate("web", "a.test")
    with pytest.raises(hvac.exceptions.Forbidden):
        other.secrets.pki.generate_certificate("db", "a.test")
    with pytest.raises(hvac.exceptions.Forbidden):
        other.secrets.pki.revoke_certificate("12:34")
    assert "X509 CRL" in hvac.Client(client.url).secrets.pki.read_crl()


def test_a_lease_of_a_certificate_revokes_it(client: hvac.Client) -> None:
    pki = client.secrets.pki
    pki.generate_root("internal", "Example Root", dict(EC))
    pki.create_or_update_role("leased", {**EC, "allow_any_name": True, "generate_lease": True, "ttl": "1h"})
    made: Any = pki.generate_certificate("leased", "a.test")
    assert made["lease_duration"] == 3600
    client.sys.revoke_lease(made["lease_id"])
    assert pki.read_certificate(made["data"]["serial_number"])["data"]["revocation_time"] > 0


def test_openssl_finds_the_crl_and_ocsp_where_the_certificate_says(
    client: hvac.Client, openssl: Openssl
) -> None:
    pki = client.secrets.pki
    places = {
        "crl_distribution_points": f"{client.url}/v1/pki/crl",
        "ocsp_servers": f"{client.url}/v1/pki/ocsp",
    }
    pki.set_urls(places)
    root = pki.generate_root("internal", "Example Root", dict(EC))["data"]["certificate"]
    pki.create_or_update_role("any", {**EC, "allow_any_name": True})
    leaf = pki.generate_certificate("any", "a.test")["data"]
    issuer, asked = openssl.file("root.pem", root), openssl.file("leaf.pem", leaf["certificate"])
    url = openssl.run("x509", "-in", asked, "-noout", "-ocsp_uri").stdout.strip()

    def verdicts() -> list[str]:
        answered = openssl.run("ocsp", "-issuer", issuer, "-cert", asked, "-CAfile", issuer, "-url", url)
        assert "Response verify OK" in answered.stderr, answered
        verified = openssl.verify(leaf["certificate"], root, "-crl_check", "-crl_download")
        return [answered.stdout.splitlines()[0].rpartition(" ")[2], (verified.stdout + verified.stderr)]

    ocsp, verified = verdicts()
    assert (ocsp, "OK" in verified) == ("good", True), verified
    pki.revoke_certificate(leaf["serial_number"])
    ocsp, verified = verdicts()
    assert (ocsp, "certificate revoked" in verified) == ("revoked", True), verified
