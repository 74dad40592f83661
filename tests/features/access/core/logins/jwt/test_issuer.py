"""Keys are cached and rotate, and fetching them is bounded."""

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.logins.jwt.config import is_safe_url
from tests.features.access.core.logins.jwt.nodes import UNREACHABLE, Node, configured
from tests.support.secrets.issuer import Issuer, SigningKey
from tests.support.trio_loop import in_trio
from tests.support.waiting import until
from tests.support.web.self_signed import make

DISCOVERY = "/.well-known/openid-configuration"


@in_trio
async def test_a_new_key_counts_at_once_and_a_withdrawn_one_for_five_minutes():
    async with configured() as (node, issuer):
        old = issuer.keys[0]
        node.wait(10)
        assert await node.login(issuer.token())
        assert issuer.requests["/keys"] == 1
        issuer.keys.append(SigningKey())
        assert await node.login(issuer.token())
        issuer.keys.remove(old)
        node.wait(299)
        assert await node.login(old.sign(issuer.claims()))
        node.wait(1)
        assert "no key" in await node.refuses(old.sign(issuer.claims()))
        assert issuer.requests["/keys"] == 3


@in_trio
async def test_logins_share_a_fetch_and_unknown_keys_cause_one_in_ten_seconds():
    async with configured() as (first, issuer):
        node = Node(first)
        await node("update", "sys/unseal", {"key": first.shares[0]})
        issuer.requests.clear()
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(node.login, issuer.token())
        assert issuer.requests == {DISCOVERY: 1, "/keys": 1}
        for _ in range(25):
            node.wait(1)
            await node.refuses(SigningKey().sign(issuer.claims()))
        assert issuer.requests == {DISCOVERY: 1, "/keys": 3}


@in_trio
async def test_cached_keys_serve_for_a_day_while_the_issuer_is_down(caplog):
    async with configured() as (node, issuer):
        issuer.answers = {DISCOVERY: (503, {}), "/keys": (200, b"<html>")}
        node.wait(24 * 3600 - 1)
        assert await node.login(issuer.token())
        assert f"{DISCOVERY}: HTTP 503" in caplog.text
        node.wait(1)
        assert "did not return a JSON object" in await node.refuses(issuer.token(), answer=UNREACHABLE)
        issuer.answers = {}
        node.wait(10)
        assert await node.login(issuer.token())


@in_trio
async def test_only_one_login_waits_for_an_issuer_that_hangs():
    async with configured() as (node, issuer):
        await node.configure(jwks_url=f"{issuer.url}/keys")
        issuer.answers["/keys"] = 503, {}
        node.wait(300)
        assert await node.login(issuer.token())
        node.wait(10)
        issuer.requests.clear()
        issuer.running.clear()
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(node.login, issuer.token())
                await until(lambda: issuer.requests)
                assert await node.login(issuer.token())
                assert await node.refuses(SigningKey().sign(issuer.claims()))
                issuer.running.set()


@in_trio
async def test_a_source_that_is_slow_large_moved_or_of_another_issuer_is_refused():
    async with configured() as (node, issuer):
        for answer, text in (
            ((302, {}), "redirects are not followed"),
            ((200, b" " * 300_000), "larger than 256 KiB"),
            ((200, {"keys": [{}] * 101}), r"too many keys: 101 \(limit 100\)"),
            ((200, {"keys": []}), "no signing key"),
        ):
            issuer.answers["/other"] = answer
            with pytest.raises(errors.InvalidArgument, match=text):
                await node.configure(jwks_url=f"{issuer.url}/other")
        for issuer.discovery, text in (
            ({"issuer": "other"}, "names the issuer"),
            ({"jwks_uri": "/keys"}, "no jwks_uri"),
        ):
            with pytest.raises(errors.InvalidArgument, match=text):
                await node.configure(oidc_discovery_url=issuer.url)
        hasty = Node(node, deadline_s=0.05)
        await hasty("update", "sys/unseal", {"key": node.shares[0]})
        issuer.running.clear()
        with trio.fail_after(30):
            assert "no complete response within 0.05 s" in await hasty.refuses(
                issuer.token(), answer=UNREACHABLE
            )


@in_trio
async def test_tls_needs_the_configured_ca_and_the_right_name(tmp_path):
    make(tmp_path / "own", "localhost")
    make(tmp_path / "other", "localhost")
    own, other = ((tmp_path / f"{name}.crt").read_text() for name in ("own", "other"))
    async with configured() as (node, plain):
        with Issuer(now=node.now, certificate=tmp_path / "own") as issuer:
            url = f"{issuer.url}/keys"
            for config in (
                {"oidc_discovery_url": issuer.url},
                {"oidc_discovery_url": issuer.url, "oidc_discovery_ca_pem": other},
                {"jwks_url": url.replace("localhost", "127.0.0.1"), "jwks_ca_pem": own},
            ):
                with pytest.raises(errors.InvalidArgument, match="CERTIFICATE_VERIFY_FAILED"):
                    await node.configure(**config)
            await node.configure(
                jwks_pairs=[{"jwks_url": url, "jwks_ca_pem": own}, {"jwks_url": f"{plain.url}/keys"}]
            )
            assert await node.login(issuer.token())
            assert await node.login(plain.token())
            await node.configure(oidc_discovery_url=issuer.url, oidc_discovery_ca_pem=other + own)
            assert await node.login(issuer.token())
            issuer.discovery = {"jwks_uri": f"{plain.url}/keys"}
            with pytest.raises(errors.InvalidArgument, match="no jwks_uri with https"):
                await node.configure(oidc_discovery_url=issuer.url, oidc_discovery_ca_pem=own)


def test_only_loopback_is_reached_without_tls():
    urls = [
        "https://id.example.net/a?b",
        "http://[::1]:8/",
        "http://localhost",
        "http://id.example.net",
        "http://localhost.example.net",
        "https://a:x",
        "https://a/ b",
        "https://[",
    ]
    assert [url for url in urls if is_safe_url(url, allows_loopback=True)] == urls[:3]
