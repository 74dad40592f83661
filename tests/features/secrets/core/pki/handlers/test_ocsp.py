"""OCSP answers beyond what openssl is asked in `test_judges.py`."""

import base64

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import ocsp
from cryptography.x509.ocsp import OCSPCertStatus, OCSPResponseStatus

from aspenfs.features.access.core.request import SecretsResponse
from tests.features.secrets.core.pki.place import Place, certificate
from tests.support.secrets.engines import run


def asked(leaf: str, issuer: str, algorithm: hashes.HashAlgorithm | None = None) -> bytes:
    builder = ocsp.OCSPRequestBuilder().add_certificate(
        certificate(leaf), certificate(issuer), algorithm or hashes.SHA1()
    )
    return builder.add_extension(x509.OCSPNonce(b"nonce"), critical=False).build().public_bytes(Encoding.DER)


def read(response: SecretsResponse) -> ocsp.OCSPResponse:
    assert response.content_type == "application/ocsp-response"
    assert response.body is not None
    return ocsp.load_der_ocsp_response(response.body)


@pytest.mark.parametrize("algorithm", [hashes.SHA1(), hashes.SHA256(), hashes.SHA512()])
def test_unknown_is_the_answer_about_issuers_that_are_not_here(algorithm: hashes.HashAlgorithm) -> None:
    async def main() -> None:
        place, other = Place(), Place(mount=b"mount--2")
        root, foreign = await place.with_root(), await other.with_root()
        leaf = await other.write("issue/web", common_name="a.example.com")
        body = asked(leaf["certificate"], foreign["certificate"], algorithm)
        answer = read(await place.ask("update", "ocsp", body=body))
        assert answer.certificate_status is OCSPCertStatus.UNKNOWN
        assert answer.extensions.get_extension_for_class(x509.OCSPNonce).value.nonce == b"nonce"
        own = await place.write("issue/web", common_name="a.example.com")
        body = asked(own["certificate"], root["certificate"], algorithm)
        assert read(await place.ask("update", "ocsp", body=body)).certificate_status is OCSPCertStatus.GOOD

    run(main)


def test_the_same_serial_number_of_another_issuer_is_not_revoked() -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root()
        second = await place.write("root/generate/internal", common_name="Second", key_type="ec")
        leaf = await place.write("issue/web", common_name="a.example.com")
        await place.write("revoke", serial_number=leaf["serial_number"])
        other = await place.write(f"issuer/{second['issuer_id']}/issue/web", common_name="a.example.com")
        of_other = ocsp.load_der_ocsp_request(asked(other["certificate"], second["certificate"]))
        body = asked(leaf["certificate"], root["certificate"])
        assert read(await place.ask("update", "ocsp", body=body)).certificate_status is OCSPCertStatus.REVOKED
        builder = ocsp.OCSPRequestBuilder().add_certificate_by_hash(
            of_other.issuer_name_hash,
            of_other.issuer_key_hash,
            certificate(leaf["certificate"]).serial_number,
            hashes.SHA1(),
        )
        body = builder.build().public_bytes(Encoding.DER)
        assert read(await place.ask("update", "ocsp", body=body)).certificate_status is OCSPCertStatus.GOOD

    run(main)


def test_base64_in_a_path_may_lack_what_paths_can_not_have() -> None:
    """A slash at the end is lost, and `+` and `/` may have been written as `-` and `_`."""

    async def main() -> None:
        place = Place()
        root = await place.with_root()
        seen = set()
        for _ in range(400):
            leaf = await place.write("issue/web", common_name="a.example.com")
            issuer, own = certificate(root["certificate"]), certificate(leaf["certificate"])
            builder = ocsp.OCSPRequestBuilder().add_certificate(own, issuer, hashes.SHA1())
            body = builder.build().public_bytes(Encoding.DER)
            text = base64.b64encode(body).decode()
            seen.add(text[-1])
            for written in (text.strip("/"), text.replace("+", "-").replace("/", "_")):
                answer = read(await place.ask("read", f"ocsp/{written}"))
                assert answer.serial_number == own.serial_number
            if len(seen) > 20:
                break

    run(main)


def test_what_is_not_a_request_is_answered_as_malformed() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        for data in ({"body": b"x"}, {"body": b""}, {}, {"body": "text"}, {"body": bytes(100_000)}):
            response = await place.ask("update", "ocsp", **data)
            assert response.status == 400
            assert read(response).response_status is OCSPResponseStatus.MALFORMED_REQUEST
        assert (await place.ask("read", "ocsp/%%%")).status == 400
        assert (await place.ask("read", f"ocsp/{'A' * 9000}")).status == 400

    run(main)


def test_who_may_not_sign_answers_does_not() -> None:
    async def main() -> None:
        place = Place()
        root = await place.with_root()
        leaf = await place.write("issue/web", common_name="a.example.com")
        body = asked(leaf["certificate"], root["certificate"])
        await place.ask("patch", "issuer/default", usage="issuing-certificates")
        assert (await place.ask("update", "ocsp", body=body)).status == 401
        await place.write("issuer/default")
        assert (await place.ask("update", "ocsp", body=body)).status == 0
        await place.write("config/crl", ocsp_disable=True)
        assert (await place.ask("update", "ocsp", body=body)).status == 401

    run(main)
