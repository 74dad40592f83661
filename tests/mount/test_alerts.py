"""The alert rules for Prometheus fit the metrics that a node serves, and the page that explains them."""

import re
from contextlib import closing
from http.client import HTTPConnection
from typing import Final

from aspenfs.cli.install_system import SYSTEM_FILES
from tests.mount.mounting import ROOT, Mount
from tests.mount.networks import free_port

RULES: Final = (SYSTEM_FILES / "alerts.yml").read_text(encoding="utf-8")
PAGE: Final = (ROOT / "docs/operations.md").read_text(encoding="utf-8")


def test_every_metric_of_the_alert_rules_is_served(mount: Mount) -> None:
    served = (mount.mountpoint / "cluster/metrics").read_text()
    expressions = "\n".join(re.findall(r"^ +expr: (.+)$", RULES, re.MULTILINE))
    needed = set(re.findall(r"\baspen_\w+", expressions))
    assert needed
    assert needed <= set(re.findall(r"^aspen_\w+", served, re.MULTILINE))


def test_every_alert_is_explained() -> None:
    alerts = re.findall(r"^ +- alert: (\w+)$", RULES, re.MULTILINE)
    assert alerts == re.findall(r"^\| (Aspen\w+) \|", PAGE, re.MULTILINE)


def test_the_mount_option_serves_the_metrics_to_a_scraper() -> None:
    address = f"127.0.0.1:{free_port()}"
    with (
        closing(Mount(f"metrics={address}")) as node,
        closing(HTTPConnection(address, timeout=90)) as scraper,
    ):
        node.start()
        scraper.request("GET", "/metrics")
        assert b"has_leader 1\n" in scraper.getresponse().read()
