"""What others say of what is signed here: openssl, certtool, and the path validation of `cryptography`."""

import base64
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from cryptography.x509.verification import PolicyBuilder, Store, VerificationError

from tests.features.secrets.core.pki.place import Openssl, Place, certificate
from tests.support.secrets.engines import run

KINDS = [("ec", 224), ("ec", 256), ("ec", 384), ("ec", 521), ("ed25519", 0), ("rsa", 2048)]


@pytest.mark.parametrize(("key_type", "bits"), KINDS)
def test_openssl_verifies_a_certificate_until_it_is_revoked(
    openssl: Openssl, key_type: str, bits: int
) -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root(key_type=key_type, key_bits=bits)
        leaf = await place.write("issue/web", common_name="www.example.com")
        other = await place.write("issue/web", common_name="api.example.com")
        crl = (await place.body("crl/pem")).decode()
        named = ("-verify_hostname", "www.example.com", "-purpose", "sslserver")
        checked = openssl.verify(leaf["certificate"], root["certificate"], *named, crl=crl)
        assert checked.returncode == 0, checked
        assert (await place.write("revoke", serial_number=leaf["serial_number"]))["state"] == "revoked"
        crl = (await place.body("crl/pem")).decode()
        checked = openssl.verify(leaf["certificate"], root["certificate"], crl=crl)
        assert "certificate revoked" in checked.stderr
        assert openssl.verify(other["certificate"], root["certificate"], crl=crl).returncode == 0

    run(main)


def test_openssl_verifies_signatures_with_pss(openssl: Openssl) -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root(key_type="rsa", use_pss=True, signature_bits=384)
        await place.role("pss", use_pss=True, signature_bits=512)
        leaf = await place.write("issue/pss", common_name="www.example.com")
        checked = openssl.verify(leaf["certificate"], root["certificate"])
        assert checked.returncode == 0, checked
        shown = openssl.run("x509", "-in", "leaf.pem", "-noout", "-text").stdout
        assert "rsassaPss" in shown
        assert "sha512" in shown

    run(main)


class Chain(NamedTuple):
    """An intermediate on a mount of its own, with a role `web`, and certificates that are not there.

    `twin` is for the same name and key as `intermediate`, signed with constraints: what the mount does not
    know is left to those who verify."""

    below: Place
    intermediate: str
    twin: str
    root: str


async def _chain(place: Place, **constraints: object) -> Chain:
    root = await place.with_root()
    below = Place(place.bench._replace(storage=Place(mount=b"mount--2").bench.storage))
    asked = {"common_name": "Example Issuing", "key_type": "ec"}
    request = await below.write("intermediate/generate/internal", **asked)
    signed = await place.write("root/sign-intermediate", csr=request["csr"], ttl="43800h")
    twin = await place.write("root/sign-intermediate", csr=request["csr"], ttl="43800h", **constraints)
    await below.write("intermediate/set-signed", certificate=signed["certificate"])
    await below.role("web")
    return Chain(below, signed["certificate"], twin["certificate"], root["certificate"])


def test_openssl_verifies_a_chain_over_an_intermediate_with_both_crls(openssl: Openssl) -> None:
    async def main() -> None:
        place = Place()
        below, intermediate, _, root = await _chain(place)
        leaf = await below.write("issue/web", common_name="www.example.com")
        assert leaf["ca_chain"] == [intermediate]
        crls = "\n".join([(await one.body("crl/pem")).decode() for one in (place, below)])
        checked = openssl.verify(
            leaf["certificate"], root, "-crl_check_all", untrusted=intermediate, crl=crls
        )
        assert checked.returncode == 0, checked

    run(main)


def test_path_validation_of_cryptography_accepts_the_chain_for_the_right_name_alone() -> None:
    async def main() -> None:
        below, intermediate, _, root = await _chain(Place())
        leaf = await below.write("issue/web", common_name="www.example.com")
        builder = PolicyBuilder().store(Store([certificate(root)])).time(datetime.now(UTC))
        chain = certificate(leaf["certificate"]), [certificate(intermediate)]
        right = builder.build_server_verifier(x509.DNSName("www.example.com"))
        assert len(right.verify(*chain)) == 3
        wrong = builder.build_server_verifier(x509.DNSName("other.example.com"))
        with pytest.raises(VerificationError):
            wrong.verify(*chain)

    run(main)


def test_openssl_refuses_an_issuer_below_a_path_length_of_zero(openssl: Openssl) -> None:
    async def main() -> None:
        below, intermediate, twin, root = await _chain(Place(), max_path_length=0)
        request = await below.write("intermediate/generate/internal", common_name="Third", key_type="ec")
        third = (await below.write("root/sign-intermediate", csr=request["csr"]))["certificate"]
        assert openssl.verify(third, root, untrusted=intermediate).returncode == 0
        await below.write("intermediate/set-signed", certificate=third)
        await below.role("third", issuer_ref=(await below.issuer_ids())["Third"])
        leaf = (await below.write("issue/third", common_name="www.example.com"))["certificate"]
        assert openssl.verify(leaf, root, untrusted=f"{third}\n{intermediate}").returncode == 0
        checked = openssl.verify(leaf, root, untrusted=f"{third}\n{twin}")
        assert "path length constraint exceeded" in checked.stderr

    run(main)


def test_openssl_refuses_names_outside_of_the_name_constraints(openssl: Openssl) -> None:
    async def main() -> None:
        limits = {"permitted_dns_domains": "example.com", "excluded_dns_domains": ["secret.example.com"]}
        below, intermediate, twin, root = await _chain(Place(), **limits)
        await below.role("any", allow_any_name=True)
        verdicts = {
            "www.example.com": "",
            "www.example.org": "permitted subtree violation",
            "a.secret.example.com": "excluded subtree violation",
        }
        for name, verdict in verdicts.items():
            leaf = (await below.write("issue/any", common_name=name))["certificate"]
            assert openssl.verify(leaf, root, untrusted=intermediate).returncode == 0
            checked = openssl.verify(leaf, root, untrusted=twin)
            assert (verdict in checked.stderr) if verdict else checked.returncode == 0, checked

    run(main)


@pytest.mark.parametrize("method", ["POST", "GET"])
def test_openssl_accepts_ocsp_answers(openssl: Openssl, method: str) -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root()
        leaf = await place.write("issue/web", common_name="www.example.com")
        issuer = openssl.file("root.pem", root["certificate"])
        asked = openssl.file("leaf.pem", leaf["certificate"])
        openssl.run("ocsp", "-issuer", issuer, "-cert", asked, "-reqout", "request.der")
        body = (openssl.directory / "request.der").read_bytes()

        async def verdict() -> str:
            if method == "POST":
                response = await place.ask("update", "ocsp", body=body)
            else:
                response = await place.ask("read", f"ocsp/{base64.b64encode(body).decode()}")
            assert response.body is not None
            openssl.file("answer.der", response.body)
            about = ("-issuer", issuer, "-cert", asked, "-CAfile", issuer)
            checked = openssl.run("ocsp", "-no_nonce", "-respin", "answer.der", *about)
            assert "Response verify OK" in checked.stderr, checked
            return checked.stdout

        assert "leaf.pem: good" in await verdict()
        await place.write("revoke", serial_number=leaf["serial_number"])
        assert "leaf.pem: revoked" in await verdict()

    run(main)


def _certtool_faults(directory: Path, root: str, *chain: str, name: str, crl: bytes = b"") -> str:
    """What GnuTLS has against `chain` (leaf first) for a server called `name`; "" if it trusts it."""
    command = ["certtool", "--verify", f"--verify-hostname={name}", "--load-ca-certificate=root.pem"]
    command.append(f"--verify-purpose={ExtendedKeyUsageOID.SERVER_AUTH.dotted_string}")
    (directory / "root.pem").write_text(root)
    if crl:
        (directory / "crl.pem").write_bytes(crl)
        command.append("--load-crl=crl.pem")
    done = subprocess.run(
        ["env", "LC_ALL=C", *command],
        input="\n".join(chain),
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    verdict = done.stdout.partition("Chain verification output:")[2]
    assert verdict, done
    return verdict if done.returncode else ""


@pytest.mark.parametrize(("key_type", "bits"), KINDS)
def test_certtool_verifies_a_certificate_until_it_is_revoked(
    tmp_path: Path, key_type: str, bits: int
) -> None:
    async def main() -> None:
        place, name = Place(), "www.example.com"
        root = (await place.with_root(key_type=key_type, key_bits=bits))["certificate"]
        leaf, other = [await place.write("issue/web", common_name=name) for _ in range(2)]
        crl = await place.body("crl/pem")
        assert not _certtool_faults(tmp_path, root, leaf["certificate"], name=name, crl=crl)
        await place.write("revoke", serial_number=leaf["serial_number"])
        crl = await place.body("crl/pem")
        assert "is revoked" in _certtool_faults(tmp_path, root, leaf["certificate"], name=name, crl=crl)
        assert not _certtool_faults(tmp_path, root, other["certificate"], name=name, crl=crl)

    run(main)


def test_certtool_accepts_the_whole_chain_for_the_right_name_alone(tmp_path: Path) -> None:
    async def main() -> None:
        below, intermediate, _, root = await _chain(Place())
        name = "www.example.com"
        leaf = (await below.write("issue/web", common_name=name))["certificate"]
        assert not _certtool_faults(tmp_path, root, leaf, intermediate, name=name)
        assert "issuer is unknown" in _certtool_faults(tmp_path, root, leaf, name=name)
        assert "does not match" in _certtool_faults(tmp_path, root, leaf, intermediate, name="a.example.com")

    run(main)


@pytest.mark.parametrize(
    ("name", "is_permitted"),
    [("www.example.com", True), ("www.example.org", False), ("a.secret.example.com", False)],
)
def test_certtool_enforces_the_name_constraints(tmp_path: Path, name: str, is_permitted: bool) -> None:
    async def main() -> None:
        limits = {"permitted_dns_domains": "example.com", "excluded_dns_domains": ["secret.example.com"]}
        below, intermediate, twin, root = await _chain(Place(), **limits)
        await below.role("any", allow_any_name=True)
        leaf = (await below.write("issue/any", common_name=name))["certificate"]
        assert not _certtool_faults(tmp_path, root, leaf, intermediate, name=name)
        objection = _certtool_faults(tmp_path, root, leaf, twin, name=name)
        assert not objection if is_permitted else "violates the signer's constraints" in objection

    run(main)
