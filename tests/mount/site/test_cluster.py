"""The cluster's page: what each person sees, one session for two nodes, and what is left in an outage."""

import json
import re
from pathlib import Path

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tests.support.web.browser import chromium
from tests.support.web.self_signed import make

SMALL_LOG = True


def test_a_session_holds_on_every_node_and_shows_the_health_without_a_majority(tmp_path: Path) -> None:
    make(tmp_path / "tls", "localhost")
    files = f"http_cert={tmp_path}/tls.crt,http_key={tmp_path}/tls.key"
    urls: dict[Node, str] = {}

    def curl(node: Node, address: str, *more: str) -> str:
        jar, url = str(tmp_path / "cookies"), urls[node]
        options = "-si", "--noproxy", "*", "--cacert", f"{tmp_path}/tls.crt", "-b", jar, "-c", jar
        return node.run(
            "curl", *options, "-H", f"Origin: {url}", *more, url + address, timeout_s=90
        ).stdout.decode()

    with Cluster(2, deadline_s=230) as cluster:
        for node in cluster:
            port = free_port()
            node.options, urls[node] = f"http=127.0.0.1:{port},{files}", f"https://localhost:{port}"
        one, two = cluster.start()
        made = json.loads(one.aspen("secrets", "init", "--shares", "1", "--threshold", "1", "--json"))
        token = one.aspen("forge", "token", "ann").decode().strip()
        answer = curl(one, "/sign-in", "-d", f"token={token}")
        assert "set-cookie: __Host-aspen=" in answer
        assert "; Secure" in answer
        assert "aspen secrets unseal" in (sealed := curl(two, "/forge"))
        assert re.findall(r'class="button" href="(.*?)">(.*?)<', sealed) == [("/forge", "Try again")]
        curl(one, "/sign-in", "-d", f"token={made['root_token']}")
        assert sorted(re.findall(r">(sealed|unsealed)<", curl(one, "/cluster"))) == ["sealed", "unsealed"]
        assert wait_for(lambda: " reports: the secrets are sealed" in curl(one, "/cluster"))
        curl(one, "/sign-in", "-d", f"token={token}")
        two.aspen("secrets", "unseal", stdin=made["keys"][0].encode())
        one.aspen("forge", "create", "demo")
        assert curl(one, "/forge/demo/-/issues/new", "-d", "title=Everywhere").startswith("HTTP/1.1 303")
        assert "Everywhere" in curl(two, "/forge/demo/-/issues/1")
        curl(two, "/sign-in", "-d", f"token={made['root_token']}")
        one.kill()
        two.wait_leaderless()
        assert "not healthy" in (page := curl(two, "/cluster"))
        assert ('"Disk">unknown' in page, "Commit latency" in page) == (True, True)


def test_an_administrator_sees_the_cluster_at_a_glance_and_others_only_its_health(team, tmp_path):
    team.write("pki/root/generate/internal", common_name="CA", key_type="ec", ttl="1000h")
    team.write("pki/roles/r", allow_any_name=True, key_type="ec", not_before_duration="9h")
    for name, ttl in (("ending", "1h"), ("renewed", "1h"), ("renewed", "99h"), ("revoked", "1h")):
        serial = team.write("pki/issue/r", common_name=name, ttl=ttl)["data"]["serial_number"]
    team.write("pki/revoke", serial_number=serial)
    team.mount.aspen("backup", str(tmp_path / "backup"))
    team.mount.restart("-o", f"listen=127.0.0.1:{free_port()}")
    team.mount.aspen("export", "create", "all", "kv", "--client", "laptop")
    with chromium() as browser:
        browser.sign_in(team.url, team.admin.token)
        browser.follow_administration("Cluster")
        assert re.search(r"unsealed\s+[\d.]+ .iB free", browser.text("#members"))
        assert re.search("just now|ago", browser.text("#backup"))
        assert re.findall("CA|ending|renewed|revoked", browser.text("#certificates")) == ["ending"]
        assert browser.text("#clients").split()[:3] == ["laptop", "not", "connected"]
        for plot in ("requests", "latency"):
            assert browser.evaluate(f"document.querySelector('#{plot} path').getBBox().height") > 0
        browser.sign_in(team.url, team.person({"sys/clients": "read"}).token)
        browser.follow("Cluster")
        assert "this node" in browser.text("#members")
        assert not re.search("unsealed|Last backup|ending|laptop|latency", browser.text())
