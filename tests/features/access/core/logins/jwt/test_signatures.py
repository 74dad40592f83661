"""Only the configured keys sign, and only with their own algorithms."""

import hmac

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from aspenfs import errors
from tests.features.access.core.logins.jwt.nodes import configured
from tests.support.secrets.issuer import SigningKey, encoded
from tests.support.trio_loop import in_trio


@in_trio
async def test_only_a_signature_by_the_issuers_key_counts():
    async with configured() as (node, issuer):
        own, other, claims = issuer.keys[0], SigningKey(), issuer.claims()
        head, body, signature = issuer.token().split(".")
        issuer.answers["/other"] = 200, {"keys": [other.jwk()]}
        shared = f"{encoded({'alg': 'HS256', 'kid': own.id})}.{body}"
        for config in ({"jwks_url": f"{issuer.url}/keys"}, {"jwt_validation_pubkeys": [own.pem()]}):
            await node.configure(**config)
            assert await node.login(own.sign(claims, kid=None))
            revision = node.store.revision
            for token, reason in (
                (other.sign(claims, kid=own.id), "no key"),
                (
                    other.sign(claims, jwk=other.jwk(), jku=f"{issuer.url}/other", x5u=f"{issuer.url}/other"),
                    "no key",
                ),
                (f"{head}.{encoded(claims | {'sub': 'other'})}.{signature}", "no key"),
                (f"{head}.{body}.", "no key"),
                (f"{head}.{body}.{encoded(bytes(64))}", "no key"),
                (f"{encoded({'alg': 'none'})}.{body}.", "algorithm"),
                (
                    f"{shared}.{encoded(hmac.digest(own.pem().encode(), shared.encode(), 'sha256'))}",
                    "algorithm",
                ),
                (own.sign(claims, alg="ES384"), "no key"),
                (own.sign(claims, alg=["ES256"]), "algorithm"),
                (own.sign(claims, crit=["b64"], b64=True), "critical"),
                (own.sign(claims, kid=[]), "malformed"),
                (own.sign([claims]), "not a JSON object"),
                (own.sign(b'{"sub": "a", "sub": "b"}'), "malformed"),
                (own.sign(claims | {"more": "x" * 30_000}), "too long"),
                (f"{encoded(b'[' * 20_000)}.{body}.{signature}", "malformed"),
                ("a.b", "malformed"),
                ("ä.b.c", "ASCII"),
            ):
                assert reason in await node.refuses(token), token[:80]
            assert node.store.revision == revision
        assert not issuer.requests["/other"]
        assert signature not in repr(node.trail.records)


@in_trio
async def test_the_configuration_chooses_the_algorithm():
    async with configured("RS256") as (node, issuer):
        key, edwards = issuer.keys[0], SigningKey("EdDSA")
        usual, pss = issuer.token(), key.sign(issuer.claims(), alg="PS256")
        await node.configure(jwks_url=f"{issuer.url}/keys", jwt_supported_algs="RS256,PS256")
        assert await node.login(usual)
        assert await node.refuses(pss)  # the JWK names RS256
        await node.configure(jwt_validation_pubkeys=[edwards.pem(), key.pem()])
        assert await node.login(usual)
        assert await node.login(edwards.sign(issuer.claims()))
        assert await node.refuses(pss)
        await node.configure(jwt_validation_pubkeys=key.pem(), jwt_supported_algs=["PS256"])
        assert await node.login(pss)
        assert await node.refuses(usual)


@in_trio
async def test_keys_that_are_not_for_verifying_are_passed_over():
    async with configured() as (node, issuer):
        good, key = issuer.keys[0], SigningKey()
        private = encoded(key.private.private_numbers().private_value.to_bytes(32, "big"))
        unfit = [
            {"use": "enc"},
            {"key_ops": ["encrypt"]},
            {"d": private},
            {"alg": "ES384"},
            {"x": 1},
            {"kty": []},
        ]
        listed = [*(key.jwk() | one for one in unfit), {"kty": "oct", "k": "c2VjcmV0"}, {}, 7, good.jwk()]
        issuer.answers["/keys"] = 200, {"keys": listed}
        await node.configure(jwks_url=f"{issuer.url}/keys")
        assert await node.login(issuer.token())
        assert await node.refuses(key.sign(issuer.claims()))


@in_trio
async def test_a_configuration_that_cannot_be_safe_is_refused():
    async with configured() as (node, issuer):
        pem, url = issuer.pem(), f"{issuer.url}/keys"
        private = issuer.keys[0].private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        weak = ec.generate_private_key(ec.SECP224R1()).public_key()
        for config, text in (
            ({}, "exactly one"),
            ({"jwks_url": url, "jwt_validation_pubkeys": pem}, "exactly one"),
            ({"jwt_validation_pubkeys": private.decode()}, "must be a public key"),
            ({"jwt_validation_pubkeys": pem + pem}, "of its own"),
            (
                {
                    "jwt_validation_pubkeys": weak.public_bytes(
                        Encoding.PEM, PublicFormat.SubjectPublicKeyInfo
                    ).decode()
                },
                "P-256",
            ),
            ({"jwt_validation_pubkeys": pem, "jwt_supported_algs": "RS256"}, "fit jwt_supported_algs"),
            ({"jwks_url": url, "jwt_supported_algs": "HS256"}, "algorithms are RS256"),
            ({"jwks_url": url, "jwks_ca_pem": pem}, "no PEM certificates"),
            ({"jwks_url": url, "oidc_client_id": "a"}, "requires oidc_discovery_url"),
            ({"jwks_url": url.replace("//", "//ann:pw@")}, "without a user"),
            ({"jwks_pairs": [{"jwks_url": url.replace("http", "ftp")}]}, "must be https"),
            ({"jwks_url": url, "oidc_response_types": "id_token"}, "not supported"),
        ):
            with pytest.raises(errors.InvalidArgument, match=text):
                await node.configure(**config)
        assert await node.login(issuer.token())
        assert issuer.client_secret not in repr((await node("read", "auth/jwt/config")).data)
