"""Chromium in front of the manual's nginx and three members: sessions, single sign-on, and concurrent edits.

The provider is at 127.0.0.1 and the pages are at localhost, so the browser takes them for two sites.
"""

import re
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.machine import leave_out_for
from tests.support.secrets.issuer import Issuer
from tests.support.web.browser import ENTER, chromium
from tools.harness.dispatch import CLEANUP
from tools.stress_runs import proxy, rotation

pytestmark = pytest.mark.mount
SMALL_LOG = True
SESSION = "__Host-aspen"


class Team(proxy.Team):
    def write(self, path, **data):
        return self.cluster[1].call("secrets.request", operation="update", path=path, data=data)

    def read(self, path):
        return self.cluster[1].call("secrets.request", operation="read", path=path, data={})["data"]

    def direct_url(self, number):
        return f"https://localhost:{self.ports[number]}"

    def status_with(self, cookie, number):
        """Returns the status of the start page of one member for a copy of a session's cookie."""
        options = "-s", "--noproxy", "*", "--cacert", f"{self.home}/member.crt", "-o", "/dev/null"
        request = "-w", "%{http_code}", "-b", f"{SESSION}={cookie}", self.direct_url(number)
        return int(self.cluster[1].run("curl", *options, *request).stdout)


@pytest.fixture(scope="module")
def team():
    if not shutil.which(rotation.NGINX_PROGRAM):
        leave_out_for("nginx (Debian's package nginx-light)")
    with CLEANUP:
        team = Team()
        team.start_members()
        team.start_nginx()
        team.cluster[1].aspen("forge", "create", "app")
        yield team


@pytest.fixture(scope="module")
def shared_browser():
    with chromium() as started:
        yield started


@pytest.fixture
def browser(team, shared_browser):
    yield shared_browser
    shared_browser.open(f"{team.url}/sign-in")
    shared_browser.delete_cookies()


@pytest.fixture(scope="module")
def issuer(team):
    with Issuer() as issuer:
        issuer.asks = True
        issuer.person |= {"email_verified": True}
        team.write("sys/auth/oidc", type="oidc")
        team.write("auth/oidc/config", default_role="staff", groups_ttl="24h", **issuer.browser_config())
        role = {"user_claim": "sub", "oidc_scopes": "profile,email", "token_ttl": "8h", "token_max_ttl": "8h"}
        team.write("auth/oidc/role/staff", allowed_redirect_uris=f"{team.url}/sign-in/oidc/oidc", **role)
        yield issuer


def address(browser):
    return browser.evaluate("location.href")


def at_provider(browser, button):
    browser.follow("Sign in with oidc")
    browser.wait_for_words(button)
    browser.follow(button)


def sign_in(browser, name):
    browser.type("[name=username]", name)
    with browser.next_page():
        browser.type("[name=password]", proxy.PASSWORD + ENTER)


def add_administrator(team, name):
    team.cluster[1].aspen(
        "account", "add", name, "--admin", "--password-file", "-", stdin=proxy.PASSWORD.encode()
    )


def test_a_session_outlasts_its_member_and_ends_on_all_of_them(team, browser):
    add_administrator(team, "ann")
    browser.open(f"{team.url}/cluster")
    sign_in(browser, "ann")
    assert address(browser) == f"{team.url}/cluster"
    cookie = browser.cookies()[SESSION]
    assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Lax")
    name = re.search(r"(\S+)\s+this node", browser.text("#members"))[1]
    (serving,) = (node for node in team.cluster if f"n{node.number}" == name)

    browser.open(f"{team.url}/forge/app")
    assert f"{team.url}/forge/app.git" in browser.evaluate("document.body.innerHTML")
    browser.open(f"{team.url}/forge/app/-/issues/new")
    browser.type("[name=title]", "Typed before the member was sealed")
    serving.aspen("secrets", "seal")
    try:
        browser.follow("Open issue")
        assert address(browser) == f"{team.url}/forge/app/-/issues/1"
        assert "Typed before" in browser.text("h1")
    finally:
        team.unseal(serving)

    assert [team.status_with(cookie["value"], number) for number in team.ports] == [200] * 3
    browser.follow("Sign out")
    assert SESSION not in browser.cookies()
    assert [team.status_with(cookie["value"], number) for number in team.ports] == [401] * 3


def test_an_invitation_from_the_page_leads_through_the_proxy(team, browser):
    add_administrator(team, "bob")
    browser.open(f"{team.url}/people")
    sign_in(browser, "bob")
    browser.click("#invite summary")
    with browser.next_page():
        browser.type("[name=name]", "kim" + ENTER)
    link = browser.text("#link")
    assert link.startswith(f"{team.url}/invitation#")
    browser.follow("Sign out")
    browser.open(link)
    browser.wait_for_words("Welcome")
    for field in ("new_password", "repeated_password"):
        browser.type(f"[name={field}]", proxy.PASSWORD)
    browser.follow("Continue without")
    browser.open(f"{team.url}/account")
    sign_in(browser, "kim")
    assert f" {team.url} --user kim" in browser.evaluate("document.body.textContent")


def test_single_sign_on_returns_to_the_page_that_was_asked_for_also_after_a_refusal(team, browser, issuer):
    wanted = f"{team.url}/cluster?a=b&c=%C3%A9"
    browser.open(wanted)
    at_provider(browser, "Deny")
    assert "provider did not sign you in" in browser.text("[role=alert]")
    at_provider(browser, "Allow")
    assert address(browser) == wanted
    assert issuer.person["sub"] in browser.text("#user")
    assert f"{SESSION}-login" not in browser.cookies()


def test_going_back_to_the_provider_keeps_the_session_and_signing_in_again_replaces_it(team, browser, issuer):
    browser.open(f"{team.url}/cluster")
    at_provider(browser, "Allow")
    first = browser.cookies()[SESSION]["value"]
    browser.back()
    browser.wait_for_words("Allow")
    browser.follow("Allow")
    assert "Sign out" in browser.text()

    browser.open(f"{team.url}/sign-in?again=1&next=/account")
    at_provider(browser, "Allow")
    assert address(browser) == f"{team.url}/account"
    second = browser.cookies()[SESSION]["value"]
    assert [team.status_with(cookie, 2) for cookie in (first, second)] == [401, 200]
    browser.follow("Sign out")
    assert team.status_with(second, 3) == 401


def save_at_once(editors, path, field, *, unfold=""):
    """Opens a form on each editor's member, types their name, and presses Save in all at the same time.

    `field` is a selector, in which {} is the editor's number. Returns the browsers whose form was refused.
    """

    def save(browser):
        with browser.next_page():
            browser.evaluate(
                "document.activeElement.form.querySelector('button[value=save], [value=edit]').click()"
            )

    for number, (name, (browser, url)) in enumerate(editors.items()):
        browser.open(url + path)
        if unfold:
            browser.click(unfold)
        browser.type(field.format(number), name)
    browsers = [browser for browser, _ in editors.values()]
    with ThreadPoolExecutor() as pool:
        list(pool.map(save, browsers))
    return [browser for browser in browsers if browser.evaluate("!!document.querySelector('[role=alert]')")]


def typed(browser, selector):
    return browser.evaluate(f"document.querySelector('{selector}').value")


def test_of_two_edits_through_different_members_none_is_lost(team, browser):
    third = team.cluster[3]
    team.write("secret/data/db", data={"a": "0", "b": "0", "c": "0"})
    third.aspen("kv", "put", "motd", "!")
    third.aspen("forge", "create", "edited")
    third.aspen("issue", "create", "edited", "--title", "Plan")
    with chromium() as other:
        editors = {"eve": (browser, team.direct_url(1)), "fay": (other, team.direct_url(2))}
        for name, (own, url) in editors.items():
            add_administrator(team, name)
            own.open(f"{url}/sign-in")
            sign_in(own, name)

        for refused in save_at_once(editors, "/secrets/secret/db?tab=edit", "[name='text.{}']"):
            refused.follow("Save")
        assert team.read("secret/data/db")["data"] == {"a": "eve", "b": "fay", "c": "0"}

        (refused,) = save_at_once(editors, "/keys/motd?tab=edit", "[name=body]")
        stored = third.aspen("kv", "get", "motd").decode()
        assert {stored.strip("!\n"), typed(refused, "[name=body]").strip("!")} == {"eve", "fay"}

        body = "#description [name=body]"
        (refused,) = save_at_once(editors, "/forge/edited/-/issues/1", body, unfold="#description summary")
        assert {refused.text("#description .prose"), typed(refused, body)} == {"eve", "fay"}
