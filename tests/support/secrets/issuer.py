"""An issuer of JWTs on loopback, which is an OIDC provider too, and claims in the shapes of real issuers.

    with Issuer() as issuer:
        config = {"oidc_discovery_url": issuer.url}      # or issuer.browser_config(), or [issuer.pem()]
        token = issuer.token(GITHUB, ref="refs/heads/x")

It signs with cryptography alone, so the product's JOSE library is not its own judge. At `/authorize` the
person `issuer.person` is signed in already, and the browser is sent back at once. If the issuer `asks`, it
first shows a page with the buttons Allow and Deny.
"""

import base64
import hashlib
import json
import secrets
import ssl
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote_plus, urlencode, urlsplit

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa, utils
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

CLIENT_ID, CLIENT_SECRET = "aspen", "s3cret: +/é"
_CONSENT = b'<form method="post"><button>Allow</button><button name="deny" value="1">Deny</button></form>'
GITHUB = {
    "jti": "0b5f2c8e-7d1a-4c56-9a53-2f1f6d0c9e11",
    "sub": "repo:acme/shop:ref:refs/heads/main",
    "aud": "https://aspen.example.net",
    "ref": "refs/heads/main",
    "ref_type": "branch",
    "ref_protected": "true",
    "sha": "9fceb02d0ae598e95dc970b74767f19372d61af8",
    "repository": "acme/shop",
    "repository_id": "74",
    "repository_owner": "acme",
    "repository_owner_id": "65",
    "repository_visibility": "private",
    "run_id": "8812345678",
    "run_number": "10",
    "run_attempt": "1",
    "runner_environment": "github-hosted",
    "actor": "octocat",
    "actor_id": "12",
    "workflow": "deploy",
    "head_ref": "",
    "base_ref": "",
    "event_name": "push",
    "job_workflow_ref": "acme/shop/.github/workflows/deploy.yml@refs/heads/main",
}
GITLAB = {
    "jti": "235b3a54-b797-45c7-ae9a-f72d7bc6ef5b",
    "sub": "project_path:acme/shop:ref_type:branch:ref:main",
    "aud": "https://aspen.example.net",
    "namespace_id": "72",
    "namespace_path": "acme",
    "project_id": "20",
    "project_path": "acme/shop",
    "user_id": "1",
    "user_login": "ann",
    "user_email": "ann@example.net",
    "user_identities": [{"provider": "github", "extern_uid": "2435223452345"}],
    "pipeline_id": "574",
    "pipeline_source": "push",
    "job_id": "302",
    "ref": "main",
    "ref_type": "branch",
    "ref_path": "refs/heads/main",
    "ref_protected": "true",
    "groups_direct": ["acme/web", "acme/ops"],
    "runner_id": 1,
    "runner_environment": "self-hosted",
    "ci_config_sha": None,
}
KUBERNETES = {
    "jti": "aed34954-b33a-4142-b1ec-389d6bbb4936",
    "sub": "system:serviceaccount:shop:web",
    "aud": ["aspen"],
    "kubernetes.io": {
        "namespace": "shop",
        "node": {"name": "node-1", "uid": "646e7c5e-32d6-4d42-9dbd-e504e6cbe6b1"},
        "pod": {"name": "web-5d8c7b9f4-x2x7k", "uid": "5e0bd49b-f040-43b0-99b7-22765a53f7f3"},
        "serviceaccount": {"name": "web", "uid": "14ee3fa4-a7e2-420f-9f9a-dbc4507c3798"},
    },
}


def encoded(data):
    """Returns bytes, an integer or an object in base64url, as JOSE has them."""
    if isinstance(data, int):
        data = data.to_bytes((data.bit_length() + 7) // 8, "big")
    data = data if isinstance(data, bytes) else json.dumps(data).encode()
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class SigningKey:
    """A new key for RS256 (which can sign PS256 too), ES256 or EdDSA."""

    def __init__(self, algorithm="ES256"):
        self.algorithm, self.id = algorithm, secrets.token_hex(8)
        self.private = {
            "RS256": lambda: rsa.generate_private_key(65537, 2048),
            "ES256": lambda: ec.generate_private_key(ec.SECP256R1()),
            "EdDSA": ed25519.Ed25519PrivateKey.generate,
        }[algorithm]()

    def pem(self):
        return (
            self.private.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
        )

    def jwk(self):
        public, named = self.private.public_key(), {"kid": self.id, "use": "sig", "alg": self.algorithm}
        if self.algorithm == "EdDSA":
            return named | {"kty": "OKP", "crv": "Ed25519", "x": encoded(public.public_bytes_raw())}
        numbers = public.public_numbers()
        if self.algorithm == "RS256":
            return named | {"kty": "RSA", "n": encoded(numbers.n), "e": encoded(numbers.e)}
        x, y = (encoded(one.to_bytes(32, "big")) for one in (numbers.x, numbers.y))
        return named | {"kty": "EC", "crv": "P-256", "x": x, "y": y}

    def sign(self, claims, **header):
        header = {"typ": "JWT", "alg": self.algorithm, "kid": self.id} | header
        text = f"{encoded({k: v for k, v in header.items() if v is not None})}.{encoded(claims)}".encode()
        if self.algorithm == "EdDSA":
            signature = self.private.sign(text)
        elif self.algorithm == "RS256":
            pss = padding.PSS(padding.MGF1(hashes.SHA256()), 32)
            signature = self.private.sign(
                text, pss if header["alg"] == "PS256" else padding.PKCS1v15(), hashes.SHA256()
            )
        else:
            halves = utils.decode_dss_signature(self.private.sign(text, ec.ECDSA(hashes.SHA256())))
            signature = b"".join(half.to_bytes(32, "big") for half in halves)
        return f"{text.decode()}.{encoded(signature)}"


class Issuer:
    """`keys` are published, and the last one signs. `requests` counts by path. `answers` replaces the answer
    of a path by a status and a body. While `running` is cleared, requests hang. `certificate` is the path of
    a pair .crt and .key for localhost, and turns on TLS. `now` returns the time in seconds.
    """

    def __init__(self, algorithm="ES256", *, now=time.time, certificate=None):
        self.keys, self.now = [SigningKey(algorithm)], now
        self.requests, self.answers, self.running = Counter(), {}, threading.Event()
        self.person = {"sub": "248289761001", "email": "ann@example.net"}  # in the ID token
        self.asks = False
        self.user_info = {"groups": ["ops", "web"]}
        self.discovery, self.client_secret, self._codes = {}, CLIENT_SECRET, {}
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.issuer = self
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate.with_suffix(".crt"), certificate.with_suffix(".key"))
            self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
            self.url = f"https://localhost:{self._server.server_port}"

    def __enter__(self):
        self.running.set()
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.running.set()
        self._server.shutdown()
        self._server.server_close()

    def pem(self):
        return self.keys[-1].pem()

    def claims(self, shape=GITHUB, /, **changes):
        """Returns claims that are good for five minutes. A change to None removes the claim."""
        now = int(self.now())
        claims = {"iss": self.url, "iat": now, "nbf": now - 5, "exp": now + 300} | shape | changes
        return {name: value for name, value in claims.items() if changes.get(name, True) is not None}

    def token(self, shape=GITHUB, /, **changes):
        return self.keys[-1].sign(self.claims(shape, **changes))

    def browser_config(self):
        secret = {"oidc_client_secret": self.client_secret} if self.client_secret else {}
        return {"oidc_discovery_url": self.url, "oidc_client_id": CLIENT_ID, **secret}

    def authorize(self, url):
        """Plays the browser's visit to `url`, and returns the `state` and `code` that it takes back."""
        asked, code = dict(parse_qsl(urlsplit(url).query)), secrets.token_urlsafe()
        assert (asked["client_id"], asked["response_type"]) == (CLIENT_ID, "code")
        assert asked["code_challenge_method"] == "S256"
        assert "openid" in asked["scope"].split()
        self._codes[code] = asked
        return {"state": asked["state"], "code": code}

    def answer(self, path, form, authorization):
        if path == "/.well-known/openid-configuration":
            return 200, {
                "issuer": self.url,
                "jwks_uri": f"{self.url}/keys",
                "authorization_endpoint": f"{self.url}/authorize",
                "token_endpoint": f"{self.url}/token",
                "userinfo_endpoint": f"{self.url}/userinfo",
                "id_token_signing_alg_values_supported": ["RS256", "ES256", "EdDSA"],
            } | self.discovery
        if path == "/keys":
            return 200, {"keys": [key.jwk() for key in self.keys]}
        if path == "/userinfo" and authorization == "Bearer access":
            return 200, {"sub": self.person["sub"]} | self.user_info
        return self._redeem(form, authorization) if path == "/token" else (404, {})

    def _redeem(self, form, authorization):
        client = [form.get("client_id"), form.get("client_secret", "")]
        if authorization and "token_endpoint_auth_methods_supported" not in self.discovery:
            client = [unquote_plus(one) for one in base64.b64decode(authorization[6:]).decode().split(":")]
        if client != [CLIENT_ID, self.client_secret]:
            return 401, {"error": "invalid_client"}
        asked = self._codes.pop(form["code"], {})
        challenge = encoded(hashlib.sha256(form.get("code_verifier", "").encode()).digest())
        if (asked.get("code_challenge"), asked.get("redirect_uri")) != (challenge, form["redirect_uri"]):
            return 400, {"error": "invalid_grant"}
        token = self.token({"aud": CLIENT_ID, "nonce": asked["nonce"]}, **self.person)
        return 200, {"access_token": "access", "token_type": "Bearer", "id_token": token}


class _Server(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, *_):
        """Says nothing, since clients hang up on purpose."""


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        issuer, (_, _, path, query, _) = self.server.issuer, urlsplit(self.path)
        form = dict(parse_qsl(self.rfile.read(int(self.headers.get("content-length", 0))).decode()))
        issuer.requests[path] += 1
        issuer.running.wait()
        location = f"{issuer.url}/keys"
        if path == "/authorize" and issuer.asks and self.command == "GET":
            status, body = 200, _CONSENT
        elif path == "/authorize":
            back = {"error": "access_denied"} if "deny" in form else issuer.authorize(self.path)
            location = f"{dict(parse_qsl(query))['redirect_uri']}?{urlencode(back)}"
            status, body = 302, {}
        else:
            status, body = issuer.answers.get(path) or issuer.answer(
                path, form, self.headers["authorization"]
            )
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        self.send_header("content-type", "text/html" if body is _CONSENT else "application/json")
        self.send_header("content-length", str(len(body)))
        if status == 302:
            self.send_header("location", location)
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *_):
        pass
