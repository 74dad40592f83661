"""A second factor by the pages and by the commands. zbarimg reads the QR code, and oathtool gives codes."""

import json
import subprocess
import sys
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from tests.support.mount.visitors import Visitor
from tests.support.secrets import totp
from tests.support.waiting import DEADLINE_S
from tests.support.web.browser import ENTER, chromium

SMALL_LOG = True
PASSWORD = "a long password"


def add(team, name):
    team.mount.aspen("account", "add", name, "--password-file", "-", stdin=PASSWORD.encode())


def test_a_person_scans_the_qr_code_and_then_needs_a_code_to_sign_in(team, tmp_path):
    def enter(field, text):
        with browser.next_page():
            browser.type(f"[name={field}]", text + ENTER)
        return browser.text()

    def sign_in():
        browser.open(f"{team.url}/second-factor")
        browser.type("[name=username]", "ann")
        return enter("password", PASSWORD)

    add(team, "ann")
    with chromium() as browser:
        browser.emulate(1280, scheme="dark")
        sign_in()
        enter("password", PASSWORD)
        assert "not the new key's code" in enter("one_time_password", "1")
        browser.screenshot(tmp_path / "qr.png")
        url = subprocess.check_output(["zbarimg", "-q", "--nodbus", "--raw", tmp_path / "qr.png"], text=True)
        (key,) = parse_qs(urlsplit(url).query)["secret"]
        enter("one_time_password", first := totp.code(key))
        recovery = browser.text("#codes").split()
        browser.follow("Sign out")
        assert "Sign out" not in sign_in()
        assert "used already" in enter("one_time_password", first)
        assert "10 recovery codes left" in enter("one_time_password", totp.next_code(key))
        browser.type("[name=password]", PASSWORD)
        browser.type("[name=one_time_password]", recovery[0])
        browser.follow("Turn off")
        assert browser.text(".badge") == "off"


def test_a_required_factor_is_enrolled_at_the_sign_in_and_ends_with_a_revocation(team):
    add(team, "bob")
    team.mount.aspen("account", "second-factor", "require")
    bob = Visitor(team.url)
    page = bob.submit(bob.get("/sign-in?next=/account"), "Sign in", username="bob", password=PASSWORD)
    team.mount.aspen("account", "second-factor", "require", "--off")
    assert not bob.cookies
    page = bob.submit(page, "Turn on", one_time_password=totp.code(page.text("#key")))
    account, code = bob.get(page.link("Continue")), page.text("#codes").split()[0]
    assert "one_time_password" in account.form("change-password")[1]
    new = dict.fromkeys(("password", "new_password", "repeated_password"), PASSWORD)
    bob.submit(account, "change-password", user="userpass:bob", one_time_password=code, **new)
    assert b"ended: the second factor of userpass:bob" in team.mount.aspen("identity", "revoke", "bob")
    listed = json.loads(team.mount.aspen("account", "second-factor", "list", "--json"))
    assert {"user": "bob", "enrolled": False} in listed


def test_a_laptop_enrols_and_logs_in_by_command(team, tmp_path):
    aspen = Path(sys.executable).with_name("aspen")
    laptop = {"env": {"HOME": str(tmp_path), "ASPEN_ADDRESS": team.url}, "text": True}

    def log_in(*more):
        command = aspen, "login", team.url, "--user", "cy", *more
        return subprocess.run(command, input=PASSWORD, capture_output=True, timeout=DEADLINE_S, **laptop)

    add(team, "cy")
    log_in()
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(
        [aspen, "account", "second-factor", "enroll", "--json"], **pipes, **laptop
    ) as enroll:
        print(PASSWORD, file=enroll.stdin, flush=True)
        key = enroll.stderr.readline().split()[-1]
        recovery = json.loads(enroll.communicate(totp.code(key), 60)[0])["recovery_codes"]
    assert "specify it with --code" in log_in().stderr
    done = log_in("--code", recovery[0])
    assert (done.returncode, "9 are left" in done.stderr) == (0, True)
    bare = {"json": {"password": PASSWORD}, "headers": {"x-vault-mfa": recovery[1]}}
    assert (
        "8 are left" in Visitor(team.url).request("POST", "/v1/auth/userpass/login/cy", **bare).response.text
    )
    team.mount.aspen("account", "second-factor", "reset", "userpass:cy")
    assert team.write("auth/userpass/login/cy", password=PASSWORD)["auth"]["client_token"]
