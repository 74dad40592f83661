"""The alert rules for Prometheus fit the metrics that a node serves, and the page that explains them."""

import re
from contextlib import closing
from http.client import HTTPConnection
from typing import Final

from aspenfs.cli.installation.install_system import SYSTEM_FILES
from aspenfs.client.connection import ControlClient
from aspenfs.daemon.status.metric_help import HELP
from aspenfs.daemon.status.metrics import SUCCESSORS
from aspenfs.web.metrics_endpoint import PROBES
from tests.support.mount.mounting import ROOT, Mount
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for

RULES: Final = (SYSTEM_FILES / "alerts.yml").read_text(encoding="utf-8")
PAGE: Final = (ROOT / "docs/reference/alerts.md").read_text(encoding="utf-8")


def test_every_alert_is_explained() -> None:
    alerts = re.findall(r"^ +- alert: (\w+)$", RULES, re.MULTILINE)
    assert alerts == re.findall(r"^\| (Aspen\w+) \|", PAGE, re.MULTILINE)


def test_a_scraper_gets_every_metric_of_the_alert_rules_and_help_for_all() -> None:
    """Those of an object store are in tests/chunks/objects/test_writing.py."""
    address = f"127.0.0.1:{free_port()}"
    with (
        closing(Mount(f"metrics={address}")) as node,
        closing(HTTPConnection(address, timeout=90)) as scraper,
    ):
        node.start()
        with ControlClient(str(node.state / "ctl.sock"), timeout_s=60) as client:
            client.call("topic.create", topic="t", max_messages=1)
            client.call("topic.create_group", topic="t", group="g")
            client.call("topic.publish", topic="t", messages=[{"payload": b""}] * 3)
            client.call("hook.put", name="h", text='events = ["forge.*"]\ntopic.name = "t"')
            client.call("hook.list")
            client.call("mute.set", name="topic_messages_skipped")
            assert wait_for(lambda: "t/g (2)" in str(client.call("status").result["warnings"]), 60)
            assert 'group="g"' not in str(client.call("status").result), "a message has a largest size"
        scraper.request("GET", "/metrics")
        text = scraper.getresponse().read().decode()
        for path in ("/livez", "/readyz", "/health"):
            scraper.request("GET", path)
            assert scraper.getresponse().read() == b"ok\n"
        for served in text, (node.mountpoint / "cluster/metrics").read_text():
            assert '\naspen_topics_group_skipped_total{topic="t",group="g"} 2\n' in served
    series = set(re.findall(r"^aspen_(\w+)", text, re.MULTILINE))
    names = {re.sub(r"(?<=_duration_seconds)_(bucket|sum|count)$", "", name) for name in series}
    assert names <= {*HELP, *SUCCESSORS}, "each needs a line in daemon/status/metric_help.py"
    assert sorted(re.findall(r"^# HELP aspen_(\w+) .", text, re.MULTILINE)) == sorted(names)
    assert {figure for checks in PROBES.values() for figure, _ in checks.values()} <= names
    needed = set(re.findall(r"\baspen_(\w+)", RULES))
    assert needed
    assert needed <= names | {name for name in HELP if name.startswith("objects")}


def test_the_dashboard_names_only_metrics_that_exist() -> None:
    """`tools/stress monitoring` runs its queries."""
    named = re.findall(r"\baspen_(\w+?)(?:_bucket|_count)?\b", (SYSTEM_FILES / "dashboard.json").read_text())
    assert named
    assert {*named} <= HELP.keys()
