"""The accounts of docs/logins.md: by command after a login, as a local user, and on the pages."""

import json
import os
import re
import shlex
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.forge.accounts import MANUAL, PEOPLE
from tests.support.forge.gits import commit, make
from tests.support.mount.clients import ClientHost, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN, ROOT
from tests.support.mount.smart_http import Server
from tests.support.mount.visitors import Visitor
from tests.support.secrets.people import new_key
from tests.support.sizes import cases, long_only
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount

PRIVATE = "-----BEGIN OPENSSH PRIVATE KEY-----\nb3BlbnNzaC1rZXktdjE\n-----END OPENSSH PRIVATE KEY-----\n"


@pytest.fixture(scope="module")
def shared():
    with Cluster(1, network=Loopback(1)) as cluster:
        server = Server(cluster[1])
        cluster[1].options = server.options
        open_secrets(cluster.start())
        server.write("sys/policies/acl/people", policy=PEOPLE)
        server.write("sys/auth/userpass", type="userpass")
        for name in ("ann", "bob"):
            server.write(f"auth/userpass/users/{name}", password="secret")
            cluster[1].aspen("identity", "link", name, f"userpass:{name}")
        cluster[1].aspen("identity", "link", "nobody", "unix:nobody")
        members = (f"--add={name}" for name in ("ann", "bob", "nobody"))
        cluster[1].aspen("identity", "group", "developers", *members, "--policies", "people")
        yield server


@pytest.fixture
def server(shared):
    shared.mount.extend()
    return shared


@long_only
def test_a_mistyped_policy_of_a_group_is_reported(server):
    done = server.mount.run(str(BIN / "aspen"), "identity", "group", "new", "--policies", "People, peeple")
    assert done.stderr == b"aspen: warning: there is no policy peeple yet\n"


def test_a_person_without_a_host_follows_the_manual_until_she_is_disabled(server):
    with closing(ClientHost(1, server.mount.network)) as host:
        host.extra |= {"HOME": str(host.base), "XDG_CONFIG_HOME": str(host.base / ".config")}
        host.extra["PATH"] = f"{BIN}:{os.environ['PATH']}"
        (host.base / ".ssh").mkdir()
        (host.base / ".ssh/id_ed25519.pub").write_text(new_key() + "\r\n")
        login = "login", f"localhost:{server.port}", "--user", "ann", "--ca-cert", server.certificate, "--git"
        host.aspen(*login, stdin=b"secret")
        pages = cases(MANUAL, long=[(ROOT / "docs/reference/access.md").read_text()])
        steps = "".join(
            re.search(r"```sh\n(aspen account (?!invite).*?)```", page, re.DOTALL)[1] for page in pages
        )
        printed = ""
        for step in steps.replace("~", str(host.base)).replace("policy.toml", f"{host.base}/p").splitlines():
            command, _, file = step.partition(" > ")
            printed += (output := host.aspen(*shlex.split(command)[1:])).decode()
            if file:
                Path(file).write_bytes(output)
        listed = [r"SHA256:\S+ +20.* laptop", r"ci +read team/\*; checks team/app", server.url("ann/ideas")]
        for expected in cases(r"SHA256:\S+ laptop", server.url("ann/notes"), long=listed):
            assert re.search(expected, printed), printed
        assert "nothing was sent" in host.refused("account", "key", "add", "-", stdin=PRIVATE.encode())
        assert "create and sudo on forge/bob/a" in host.refused("forge", "create", "bob/a")

        host.aspen("forge", "create", "team/app")
        token = host.aspen("account", "token", "create", "laptop", "--write", "team/app").decode().strip()
        work, url = make(host.base / "work", 1), server.url("team/app", token)
        server.git(work, "push", url, "HEAD:refs/heads/main")
        for number, method in enumerate(("squash", "merge"), 1):
            server.git(work, "checkout", "-b", method, "main")
            commit(work, method, "1\n")
            server.git(work, "push", url, "HEAD:refs/for/main", "-o", f"topic={method}")
            ann = browse(server)
            ann.submit(ann.get("/sign-in"), "Sign in with a token", token=token)
            ann.submit(ann.get(f"/forge/team/app/-/patches/{number}"), "merge", method=method)
        server.git(work, "checkout", "-b", "topic", "main")
        (work / "latin").write_bytes(b"caf\xe9\n")
        server.git(work, "add", "latin")
        commit(work, "third", "1\n")
        server.git(work, "push", url, "topic")
        assert host.aspen("patch", "create", "team/app", "topic") == b"3\n"
        assert b"\n+caf\xe9\n" in host.aspen("patch", "diff", "team/app", "3")
        stale = host.run(BIN / "aspen", "patch", "merge", "team/app", "3", "--head", "0" * 7, check=False)
        assert (stale.returncode, b"read it again" in stale.stderr) == (3, True)
        assert "personal token cannot access" in ann.get("/account").text()
        server.git(work, "fetch", url, "main")
        log = server.git(work, "log", "-2", "--first-parent", "--format=%an|%cn <%ce>", "FETCH_HEAD").split(
            "\n"
        )
        assert [line.partition("|")[2] for line in log] == ["Ann Lee <ann@example.org>"] * 2
        assert [line.startswith("Ann Lee|") for line in log] == [True, False]

        server.mount.aspen("identity", "disable", "ann")
        fetch = "env", "-u", "GIT_SSL_CAINFO", "git", "ls-remote", server.url("team/app")
        for said in (
            host.refused("account", "show"),
            host.refused(*login, stdin=b"secret"),
            host.run(*fetch, check=False).stderr.decode(),
            ann.get("/forge", 401).text("*[@role='alert']"),
        ):
            assert ("is disabled" in said, "aspen login" in said) == (True, False), said
        assert "invalid username" in host.refused(*login, stdin=b"wrong")


def test_a_local_user_needs_no_login(server):
    def nobody(*words):
        command = "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", BIN / "aspen", *words
        options = {"env": server.mount.environment, "cwd": "/", "text": True, "timeout": 60}
        return subprocess.run(command, capture_output=True, check=False, **options)

    assert nobody("forge", "create", "nobody/a").stdout == f"{server.mount.mountpoint}/forge/nobody/a.git\n"
    assert "create and sudo" in nobody("forge", "create", "a").stderr
    assert 'admins = ["nobody"]' in nobody("forge", "policy", "nobody/a").stdout
    assert json.loads(nobody("issue", "create", "nobody/a", "Mine", "--json").stdout)["author"] == "nobody"
    token = nobody("account", "token", "create", "t", "--read", "nobody/*").stdout.strip()
    again = nobody("account", "token", "create", "t", "--read", "nobody/*", "--if-missing")
    assert (again.returncode, again.stdout, again.stderr[:10]) == (0, "", "unchanged:")
    server.git(server.mount.base, "ls-remote", server.url("nobody/a", token))
    assert (
        json.loads(server.mount.aspen("account", "token", "list", "--of", "nobody", "--json"))[0]["name"]
        == "t"
    )


def browse(server):
    class Trusting(Visitor):
        def request(self, method, address, **options):
            return super().request(method, address, verify=server.certificate, **options)

    return Trusting(f"https://localhost:{server.port}")


def test_the_pages_do_the_same(server):
    bob, key = browse(server), new_key()
    page = bob.submit(bob.get("/account", 401), "Sign in", username="bob", password="secret")
    page = bob.submit(page, "set", full_name="Bob & Co", email="bob@example.org")
    assert page.form("set")[1]["full_name"] == "Bob & Co"
    assert "b3Blbn" not in bob.submit(page, "add-key", 400, key=PRIVATE).response.text
    page = bob.submit(page, "add-key", key=f"{key[:40]}\n{key[40:]} <b>\n")
    assert page.texts("#keys//strong") == ["<b>"]
    assert not bob.submit(page, "remove-key").all("#keys//strong")
    page = bob.confirm(
        page, "create-token", name="ci", scope="read", repositories="bob/*, team/app", ttl="86400"
    )
    token = page.text("#new-token")
    assert token not in bob.get("/account").response.text

    page = bob.submit(
        bob.get(bob.get("/forge").link("New repository")), "Create repository", folder="bob/", name="a"
    )
    server.git(server.mount.base, "ls-remote", server.url("bob/a", token))
    bob.submit(bob.get("/account"), "revoke-token")
    server.git(server.mount.base, "ls-remote", server.url("bob/a", token), fails=True)
    first = bob.get(page.link("Settings"))
    assert "cannot remove yourself" in bob.confirm(first, "access", 400, admins="bbo").text()
    page = bob.confirm(first, "access", writers="bob, @developers ann, later")
    assert "somebody else has changed" in bob.submit(first, "access", 409, writers="ann").text()
    page = bob.confirm(page, "rule", refs="main", approvals="2", checks="unit tests\n\nlint")
    page = bob.submit(page, "general", description="Mine", branch="trunk")
    shown = server.call("forge.show", name="bob/a")
    assert [shown[name] for name in ("readers", "writers", "branch", "description")] == [
        [], ["bob", "@developers", "ann", "later"], "trunk", "Mine"
    ]  # fmt: skip
    assert [(one["refs"], one["approvals"], one["checks"]) for one in shown["rules"]] == [
        ("refs/heads/main", 2, ["unit tests", "lint"])
    ]
    page = bob.submit(page, "remove-rule")
    assert not server.call("forge.show", name="bob/a")["rules"]
    page = bob.confirm(page, "rule")
    assert server.call("forge.show", name="bob/a")["rules"] == shown["rules"]
    page = bob.get(bob.submit(page, "rename", new_name="bob/b").link("Settings"))
    bob.submit(page, "delete", 400, confirmation="bob/a")
    bob.submit(page, "delete", confirmation="bob/b")
    assert not server.call("forge.list", folder="bob")
    others = f"/forge/{server.create()}"
    assert "Settings" not in bob.get(others).texts("a")
    bob.get(f"{others}/-/settings", 403)


def test_a_new_password_needs_the_present_one_and_guesses_lock_the_login(server):
    server.write("auth/userpass/users/cy", password="first-word", token_policies="people,frozen")
    server.write("sys/auth/userpass/tune", user_lockout_config={"lockout_threshold": 2})
    cy = browse(server)
    page = cy.submit(cy.get("/account", 401), "Sign in", username="cy", password="first-word")

    def change(status, present, user="userpass:cy", **more):
        typed = {"password": present, "new_password": "next-word", "repeated_password": "next-word"} | more
        text = cy.submit(page, "change-password", status, user=user, **typed).response.text
        assert "-word" not in text
        return text

    def sign_in(status, password):
        other = browse(server)
        other.submit(other.get("/sign-in"), "Sign in", status, username="cy", password=password)

    assert "do not match" in change(400, "first-word", repeated_password="nxet-word")
    assert "no such password login" in change(404, "secret", user="userpass:bob")
    for path in ("forge-account/password", "auth/userpass/users/cy/password"):
        server.write("sys/policies/acl/frozen", policy=f'path "{path}" {{ capabilities = ["deny"] }}')
        assert path in change(403, "first-word")
    server.write("sys/policies/acl/frozen", policy='path "other" { capabilities = ["deny"] }')
    tokens = server.mount.aspen("secrets", "list", "auth/token/accessors")
    assert "was changed" in change(200, "first-word")
    assert server.mount.aspen("secrets", "list", "auth/token/accessors") == tokens
    sign_in(200, "next-word")
    page = cy.get("/account")  # the former form has taken effect
    for present in ("first-word", "other-word", "next-word"):
        assert "locked out" in change(400, present)
    sign_in(401, "next-word")
    trail = b"".join(path.read_bytes() for path in server.mount.state.glob("audit/**/*") if path.is_file())
    assert all(text in trail for text in (b"account.change-password", b"wrong password", b"locked out"))
    assert b"next-word" not in trail


def test_pages_show_who_may_read_a_repository_and_that_it_is_a_mirror(server):
    bob, aspen = browse(server), server.mount.aspen
    bob.submit(bob.get("/sign-in"), "Sign in", username="bob", password="secret")
    aspen("forge", "create", "shown/a", "--reader", "bob")
    aspen("forge", "create", "shown/b", "--reader", "anonymous")
    aspen("forge", "mirror", "shown/c", str(make(server.mount.base / "upstream", 1)), "--every", "0")
    aspen("forge", "set", "shown/c", "--reader", "*")
    badge = "span[@class='badge'][@title]"
    assert bob.get("/forge/shown").texts(badge) == ["Private", "Public", "Internal", "Mirror"]
    assert bob.get("/forge/shown/c/-/issues").texts(badge) == ["Internal", "Mirror"]
