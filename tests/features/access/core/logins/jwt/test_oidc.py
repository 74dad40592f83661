"""The login in a browser, with the issuer playing the browser too."""

import re
from urllib.parse import parse_qsl, urlsplit

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.logins.jwt.oidc import EXCHANGES_MAX
from tests.features.access.core.logins.jwt.nodes import Node, configured
from tests.support.secrets.issuer import CLIENT_ID, Issuer, SigningKey
from tests.support.trio_loop import in_trio
from tests.support.waiting import until
from tests.support.web.certificates import private_ca
from tests.support.web.proxy import proxying

BACK = "http://localhost:8250/oidc/callback"
PAGE = "https://aspen.example.net/back"
ROLE = {"role_type": "oidc", "bound_audiences": [], "allowed_redirect_uris": [BACK, PAGE]}


async def auth_url(node, uri=BACK, role="r"):
    asked = {"role": role, "redirect_uri": uri, "client_nonce": "mine"}
    return (await node.ask("update", "oidc/auth_url", asked)).data["auth_url"]


async def callback(node, back, **changes):
    return (await node.ask("read", "oidc/callback", back | {"client_nonce": "mine"} | changes)).auth


async def sign_in(node, issuer):
    return await callback(node, issuer.authorize(await auth_url(node)))


@in_trio
async def test_another_node_finishes_a_login_once_and_only_success_writes():
    async with configured() as (node, issuer):
        await node.role(
            **ROLE, oidc_scopes="email,openid", bound_claims={"groups": "ops"}, claim_mappings="email=mail"
        )
        other, revision = Node(node), node.store.revision
        await other("update", "sys/unseal", {"key": node.shares[0]})
        url = await auth_url(node)
        assert dict(parse_qsl(urlsplit(url).query))["scope"] == "openid email"
        back = issuer.authorize(url)
        assert "could not be exchanged" in await other.refusal(callback(other, back, code="guessed"))
        assert node.store.revision == revision
        assert (await callback(other, back))["metadata"] == {"role": "r", "mail": "ann@example.net"}
        assert "has been used" in await node.refusal(callback(node, issuer.authorize(url)))

        opened = node.core.opened()
        mount = (await opened.mounts.table())["auth/jwt"]
        for seconds, rows in ((599, 1), (602, 0)):
            node.wait(seconds)
            await opened.mounts.engine(mount).tidy(node.clock.time_ns())
            assert len(opened.storage_of(mount).names("used/")) == rows


@in_trio
async def test_of_two_callbacks_with_one_state_one_succeeds():
    async with configured() as (node, issuer):
        await node.role(**ROLE)
        url, tokens = await auth_url(node), []

        async def finish():
            try:
                tokens.append(await callback(node, issuer.authorize(url)))
            except errors.InvalidArgument:
                tokens.append(None)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(finish)
            nursery.start_soon(finish)
        assert (issuer.requests["/token"], tokens.count(None)) == (2, 1)


@in_trio
async def test_a_callback_needs_its_own_state_client_nonce_and_code_in_time():
    async with configured() as (node, issuer):
        await node.role(**ROLE)
        back, another = (issuer.authorize(url) for url in (await auth_url(node), await auth_url(node)))
        for changes in (
            {"client_nonce": "other"},
            {"client_nonce": ""},
            {"state": back["state"][:-4]},
            {"state": "ä"},
            {"state": ""},
        ):
            assert "does not belong to this mount" in await node.refusal(callback(node, back, **changes))
        assert "no authorization code" in await node.refusal(callback(node, back, code=""))
        with Issuer(now=node.now) as second:
            await node.configure(**second.browser_config())
            assert "does not belong to this mount" in await node.refusal(callback(node, back))
        await node.configure(**issuer.browser_config())
        assert not issuer.requests["/token"]
        assert "HTTP 400" in await node.refusal(callback(node, back, code=another["code"]))  # PKCE
        await node.role(**ROLE | {"allowed_redirect_uris": PAGE})
        assert "no longer allows" in await node.refusal(callback(node, back))
        await node.role(**ROLE)
        node.wait(600)
        assert "expired" in await node.refusal(callback(node, back))


@in_trio
async def test_the_browser_returns_only_to_a_listed_uri():
    async with configured() as (node, _):
        await node.role(**ROLE)
        await node.role("job", allowed_redirect_uris=BACK)
        for uri in (PAGE, BACK.replace("8250", "9")):
            assert dict(parse_qsl(urlsplit(await auth_url(node, uri)).query))["redirect_uri"] == uri
        for uri in (
            f"{PAGE}/more",
            PAGE.replace(".net", ".net:8"),
            f"{BACK}?next=x",
            f"{BACK}#x",
            BACK.replace("localhost", "localhost.example.net"),
            BACK.replace("//", "//example.net\\@"),
        ):
            assert await auth_url(node, uri) == "", uri
        assert await auth_url(node, role="job") == await auth_url(node, role="absent") == ""


@in_trio
async def test_an_id_token_must_be_for_this_client_and_this_login():
    async with configured() as (node, issuer):
        await node.role(**ROLE, max_age="10m", bound_claims={"groups": "ops"})
        assert "max_age=600" in await auth_url(node)
        person = issuer.person | {"auth_time": node.now() - 660}
        for changes, reason in (
            ({"nonce": "other"}, "nonce"),
            ({"nonce": None}, "nonce"),
            ({"aud": "other"}, "another client"),
            ({"aud": "other", "azp": CLIENT_ID}, "another client"),
            ({"aud": [CLIENT_ID, "other"]}, "another client"),
            ({"azp": "other"}, "another client"),
            ({"iss": "other"}, "another issuer"),
            ({"exp": node.now() - 60}, "expired"),
            ({"exp": None}, "lacks exp"),
            ({"auth_time": node.now() - 661}, "max_age"),
            ({"auth_time": None}, "max_age"),
            ({"groups": ["web"]}, "bound_claims"),  # UserInfo does not replace it
        ):
            issuer.person = person | changes
            assert reason in await node.refusal(sign_in(node, issuer)), changes
        issuer.person = person | {"aud": [CLIENT_ID, "other"], "azp": CLIENT_ID}
        assert await sign_in(node, issuer)
        issuer.user_info["sub"] = "somebody else"
        assert "bound_claims" in await node.refusal(sign_in(node, issuer))
        issuer.keys = [SigningKey()]  # not fetched within the pause
        assert "no key" in await node.refusal(sign_in(node, issuer))


@in_trio
async def test_the_client_authenticates_as_the_provider_wants():
    async with configured() as (node, issuer):
        await node.role(**ROLE)
        issuer.discovery = {
            "token_endpoint_auth_methods_supported": ["client_secret_post"],
            "userinfo_endpoint": None,
        }
        for issuer.client_secret in ("in the form", ""):
            await node.configure(**issuer.browser_config())
            assert await sign_in(node, issuer)


@in_trio
async def test_a_client_that_is_held_to_the_form_logs_in_although_the_provider_offers_both_ways():
    async with configured() as (node, issuer):
        await node.role(**ROLE)
        issuer.discovery = {
            "token_endpoint_auth_methods_supported": ["client_secret_basic", "client_secret_post"]
        }
        await node.configure(**issuer.browser_config())
        assert await sign_in(node, issuer)
        assert issuer.requests["/token"] == 2


@in_trio
async def test_a_provider_that_is_down_is_called_that():
    async with configured() as (node, issuer):
        await node.role(**ROLE)
        back = issuer.authorize(await auth_url(node))
        issuer.answers["/token"] = 503, {}
        with pytest.raises(errors.InvalidArgument, match="the provider cannot be reached"):
            await callback(node, back)
    with pytest.raises(errors.InvalidArgument, match="the provider cannot be reached"):
        await callback(node, back)


@pytest.mark.parametrize(
    ("bounds", "missing"),
    [
        ({"token_ttl": "8h"}, ["token_max_ttl"]),
        ({"token_max_ttl": "8h"}, []),
        ({"token_max_ttl": "8h", "token_period": "1h"}, ["token_explicit_max_ttl"]),
        ({"token_explicit_max_ttl": "8h", "groups_claim": "groups"}, ["groups_ttl"]),
    ],
)
@in_trio
async def test_a_browser_role_warns_of_each_bound_that_it_lacks(bounds, missing):
    async with configured() as (node, _):
        answer = await node("update", "auth/jwt/role/staff", {"user_claim": "sub", **ROLE, **bounds})
        assert [re.search(r"set (\w+)", warning)[1] for warning in answer.warnings] == missing


@in_trio
async def test_callbacks_that_wait_for_the_provider_are_bounded():
    async with configured() as (node, issuer):
        await node.role(**ROLE)
        back = issuer.authorize(await auth_url(node))
        issuer.running.clear()
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                for _ in range(EXCHANGES_MAX):
                    nursery.start_soon(callback, node, back | {"code": "guessed"})
                await until(lambda: issuer.requests["/token"] >= EXCHANGES_MAX)
                with pytest.raises(errors.Overloaded):
                    await callback(node, back)
                nursery.cancel_scope.cancel()
        issuer.running.set()
        assert await callback(node, back)


@in_trio
async def test_the_trail_has_the_providers_error_without_the_secret_that_it_echoes():
    async with configured() as (node, issuer):
        await node.role(**ROLE)
        said = {"error": "invalid_client", "error_description": f"{issuer.client_secret} has\nexpired\x1b"}
        issuer.answers["/token"] = 401, said | {"other": "private"}
        reason = await node.refusal(sign_in(node, issuer))
        assert reason.endswith(r"HTTP 401; invalid_client; … has expired\x1b")


@in_trio
async def test_each_request_of_a_login_takes_the_configured_proxy(tmp_path):
    ca = private_ca(tmp_path)
    async with configured() as (node, _):
        with Issuer(now=node.now, certificate=tmp_path / "host") as issuer, proxying() as proxy:
            issuer.url, place = (
                issuer.url.replace("localhost", "far.invalid"),
                f"127.0.0.1:{proxy.server_port}",
            )
            config = issuer.browser_config() | {"oidc_discovery_ca_pem": ca.read_text()}
            for url, cause in ((f"http://{place}", "HTTP 407"), (f"socks5://{place}", "must be http://")):
                with pytest.raises(errors.InvalidArgument, match=cause):
                    await node.configure(**config, proxy_url=url)
            await node.configure(**config, proxy_url=f"http://ann:p%40ss@{place}")
            await node.role(**ROLE, bound_claims={"groups": "ops"})
            assert await sign_in(node, issuer)
            assert (await node("read", "auth/jwt/config")).data["proxy_url"] == f"http://{place}"
