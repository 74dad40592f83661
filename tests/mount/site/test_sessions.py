"""Signing out, and what an old session may no longer do."""

import json

import pytest

from tests.mount.site.team import PASSWORD
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import free_port
from tests.support.mount.visitors import Visitor
from tests.support.waiting import wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl"


@pytest.fixture(scope="module")
def shared():
    with Cluster(2, network=Loopback(2)) as cluster:
        address = f"127.0.0.1:{free_port()}"
        cluster.url = f"http://{address}"
        cluster[1].options = f"http={address}"
        open_secrets(cluster.start())
        cluster[1].aspen("account", "add", "ann")
        cluster[1].aspen("secrets", "write", "auth/userpass/users/ann", f"password={PASSWORD}")
        yield cluster


@pytest.fixture
def cluster(shared):
    shared.extend()
    return shared


def signed_in(cluster):
    """Returns a visitor, the page of their account, and a visitor with a copy of their cookie."""
    visitor, copy = Visitor(cluster.url), Visitor(cluster.url)
    page = visitor.submit(visitor.get("/account", 401), "Sign in", username="ann", password=PASSWORD)
    copy.cookies.update(visitor.cookies)
    return visitor, page, copy


def test_a_sealed_member_says_that_the_session_goes_on_and_ends_it_later(cluster):
    ann, page, copy = signed_in(cluster)
    cluster[1].aspen("secrets", "seal")
    page = ann.submit(page, "Sign out", 503)
    assert "still signed in" in page.text()
    open_secrets(cluster)
    copy.get("/account")
    ann.submit(page, "Sign out")
    copy.get("/account", 401)


def test_a_member_without_a_quorum_says_so_too(cluster):
    ann, page, copy = signed_in(cluster)
    cluster[2].pause()
    try:
        page = ann.submit(page, "Sign out", 503)
    finally:
        cluster[2].resume()
    assert "still signed in" in page.text()
    address, fields = page.form("Sign out")
    headers = {"origin": cluster.url}
    assert wait_for(lambda: ann.request("POST", address, data=fields, headers=headers).status == 200)
    copy.get("/account", 401)


def test_the_session_of_a_suspended_person_ends_too(cluster):
    ann, page, copy = signed_in(cluster)
    cluster[1].aspen("identity", "disable", "ann")
    ann.submit(page, "Sign out")
    cluster[1].aspen("identity", "enable", "ann")
    copy.get("/account", 401)


@pytest.mark.parametrize(
    ("button", "typed"), [("Sign in", {"password": "a wrong one"}), ("Sign in with a token", {"token": "x"})]
)
def test_a_session_can_be_ended_after_a_failure_to_sign_in_again(cluster, button, typed):
    ann, _, copy = signed_in(cluster)
    refused = ann.submit(ann.get("/sign-in?again=1"), button, 401, **typed)
    ann.get("/account")
    ann.submit(refused, "Sign out")
    copy.get("/account", 401)


def test_a_key_or_token_needs_a_recent_sign_in(cluster):
    ann, page, _ = signed_in(cluster)
    login = cluster[1].aspen("secrets", "write", "auth/userpass/login/ann", f"password={PASSWORD}", "--json")
    token = json.loads(login)["client_token"]
    old, headers = (
        Visitor(cluster.url),
        {"origin": cluster.url, "authorization": f"Bearer {token}"},
    )  # no sign-in
    typed = {"key": KEY, "name": "ci", "scope": "read", "repositories": "*", "ttl": "1h"}
    for action in ("add-key", "create-token"):
        address, fields = page.form(action)
        refused = old.request("POST", address, data=fields | typed, headers=headers)
        assert (refused.status, refused.text("h1")) == (403, "Sign in again")
    shown = old.get("/account", headers=headers)
    assert "You have no keys. Sign in again to add a key." in shown.text("#keys")
    assert "You have no tokens. Sign in again to create a token." in shown.text("#tokens")
    assert "SHA256:" in ann.submit(page, "add-key", key=KEY).text("#keys")
