"""The hooks of docs/watches.md and its reference, line by line, on three members and a second cluster."""

import json
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.networks import free_port, usable_network
from tests.support.mount.sessions import pattern, read_page
from tests.support.waiting import wait_for

PAGES = read_page("docs/watches.md") + read_page("docs/reference/events.md")
# These are typed again until the hook has acted.
LOOKS = ("cat /mnt", "aspen hook list", "aspen hook history", "aspen topic consume")
GIT = "GIT_CONFIG_GLOBAL=/dev/null GIT_AUTHOR_NAME=ann GIT_COMMITTER_NAME=ann EMAIL=ann@example.org"
pytestmark = pytest.mark.timeout(300)


def steps() -> Iterator[tuple[str, str, str]]:
    """(host, command, expected output)"""
    typed = "".join(re.findall(r"```console\n(\w.*?)```", PAGES, re.DOTALL))
    _, *parts = re.split(r"^([\w,]+)\$ (.*\n(?:> .*\n)*)", typed, flags=re.MULTILINE)
    for hosts, command, output in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
        for host in hosts.split(","):
            yield host, command.replace("\n> ", "\n"), output


def type_in(node: Node, home: Path, port: int, command: str, expected: str) -> None:
    """Each host has its own /etc/aspenfs. All share the working directory, which is also /usr/local/bin."""
    places = {
        "/mnt/aspen": node.mountpoint,
        "/etc/aspenfs": node.base,
        "/var/lib/aspenfs": node.state,
        "/usr/local/bin": home,
        ":7421": f":{port}",
    }
    names = "|".join(places)
    script = re.sub(names, lambda found: str(places[found[0]]), command)
    wanted = pattern(re.sub(names, "…", expected))
    outputs = []

    def is_right() -> bool:
        done = node.run("bash", "-c", f"exec 2>&1; umask 022; export {GIT}; cd {home}\n{script}", check=False)
        outputs.append(done.stdout.decode())
        return not done.returncode and bool(re.fullmatch(wanted, outputs[-1]))

    assert wait_for(is_right, 90) if command.startswith(LOOKS) else is_right(), command + outputs[-1]


def test_the_page_is_true() -> None:
    network = usable_network(4)
    with (
        Cluster(3, network=network, deadline_s=280) as cluster,
        closing(Node(4, network, deadline_s=280)) as hq,
    ):
        hosts = {"n1": cluster[1], "n2": cluster[2], "n3": cluster[3], "hq": hq}
        for node in hosts.values():
            node.options = f"hooks={node.base}/hooks.toml"
        home, port = hq.base / "home", free_port()
        home.mkdir()
        home.chmod(0o755)
        cluster.start()
        hq.init()
        for host, command, expected in steps():
            type_in(hosts[host], home, port, command, expected)
            if command.startswith("kill"):
                cluster.wait_leader(60, but=hosts[host])

        assert (
            cluster[2].sh("stat -c %U files/www/index.html; ls cluster/hooks")
            == "www-data\norders.toml\nsite.toml\n"
        )
        site = (
            r"(?m)^site +exec +active +n2 +2 +\d+ +0$(?s:.*)^site has no standby on n1: it is not connected"
        )
        cluster.wait_for(lambda: bool(re.search(site, cluster[3].sh("aspen hook list 2>&1"))), 60)
        # The receiver has the first order before the sender has recorded that.
        cluster.wait_for(lambda: cluster[3].call("hook.list", timeout_s=60)[0]["delivered"] == 1, 60)
        hq.aspen("hook", "ticket", "revoke", "shop")
        cluster[2].aspen("kv", "put", "orders/2", "coffee")

        def is_refused() -> bool:
            last = json.loads(cluster[3].aspen("hook", "history", "orders", "--json"))[-1]
            return (last["subject"], last["result"]) == ("kv/orders/2", "failed")

        cluster.wait_for(is_refused, 60)
        assert len(hq.call("topic.read", timeout_s=60, topic="orders", offsets=[0], limit=9)) == 1
