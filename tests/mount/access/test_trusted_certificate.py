"""A team replaces the certificate of `aspen setup` by one that its laptops' systems trust."""

import json
import re
import shlex
from contextlib import closing

import pytest

from tests.support.mount.clients import ClientHost
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN, read_pid
from tests.support.mount.networks import free_port
from tests.support.web.self_signed import make
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount
SMALL_LOG = True
PASSWORD = b"a-long-password"


def invite_by_page(laptop, origin, name):
    """Returns the page with the link, for an administrator who has clicked her browser's warning away."""
    jar = f"{laptop.base}/cookies"
    curl = "curl", "-fsSk", "--noproxy", "*", "-b", jar, "-c", jar, "-H", f"Origin: {origin}", "-d"
    laptop.run(*curl, f"mount=userpass&username=ann&password={PASSWORD.decode()}", f"{origin}/sign-in")
    return laptop.run(*curl, f"name={name}", f"{origin}/people").stdout.decode()


def test_links_name_the_new_certificate_and_the_error_leads_a_laptop_to_it():
    with Cluster(1, network=Loopback(1)) as cluster, closing(ClientHost(1, cluster.network)) as laptop:
        node, port = cluster[1], free_port()
        for host in (node, laptop):
            host.extra |= dict.fromkeys(
                ("HOME", "XDG_CONFIG_HOME", "ASPEN_CONFIGURATION_DIR"), str(host.base)
            )
        setup = "setup", "demo", str(node.mountpoint), *node.addresses, "--no-unit", f"--https-port={port}"
        made = json.loads(node.aspen(*setup, "--json"))
        node.pid = read_pid(node.state / "daemon.pid")
        node.aspen("account", "add", "ann", "--admin", "--password-file", "-", stdin=PASSWORD)
        node.aspen("forge", "create", "app")
        numeric, named = made["url"], f"https://localhost:{port}"
        pin = f"--git --ca-fingerprint {made['ca_fingerprint']}"
        assert f"aspen login {numeric} --user bea {pin}<" in invite_by_page(laptop, numeric, "bea")
        # A proxy has another certificate, so only the member's own address gets the fingerprint.
        for user, url, options in (("dan", numeric, pin), ("eve", "https://proxy.example:8443", "--git")):
            invitation = json.loads(node.aspen("account", "invite", user, "--url", url, "--json"))
            assert invitation["install"].endswith(f"' {url} --user {user} {options}")
        # A script that takes the only URL on standard output must get the link.
        invited = node.run(str(BIN / "aspen"), "account", "invite", "fay", "--url", "https://proxy.example")
        assert invited.stdout.count(b"https://") == 1
        assert b"aspen login https://proxy.example --user fay --git" in invited.stderr
        for address in (numeric, named):
            laptop.aspen("login", address, "--user", "ann", *pin.split(), stdin=PASSWORD)
        git = "env", "-u", "GIT_SSL_CAINFO", "no_proxy=*", "git", "ls-remote", f"{named}/forge/app.git"
        assert "not trusted" in laptop.refused("login", "--system-ca", stdin=PASSWORD)
        laptop.run(*git)  # that attempt has dropped no pin

        make(public := node.base / "public", "localhost")
        (system := laptop.base / "system").write_text(f"[http]\nsslCAInfo={public}.crt\n")
        laptop.extra |= {
            "SSL_CERT_FILE": f"{public}.crt",
            "GIT_CONFIG_SYSTEM": str(system),
            "GIT_CONFIG_NOSYSTEM": "0",
        }
        node.aspen("restart", "-o", f"http_cert={public}.crt,http_key={public}.key")
        for said in (
            invite_by_page(laptop, numeric, "cleo"),
            node.aspen("account", "invite", "dora").decode(),
        ):
            assert f"{named}/invitation#" in said
            assert re.search(rf"aspen login {named} --user \w+ --git[<\n]", said)
        assert f"login {named} --user NAME --git --system-ca" in node.aspen("setup", "--no-unit").decode()

        assert f"https://NAME:{port} --user ann" in laptop.refused("login", numeric, "--status")
        advice = re.search("`aspen (.*?)`", laptop.refused("login", stdin=PASSWORD))[1]
        assert laptop.run(*git, check=False).returncode
        laptop.aspen(*shlex.split(advice), stdin=PASSWORD)
        laptop.aspen("forge", "list")
        laptop.run(*git)
