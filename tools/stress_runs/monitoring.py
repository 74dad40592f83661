"""Has Prometheus judge the metrics of a node, the alert rules, and the queries of the dashboard.

`promtool check metrics` may find only the former names of docs/monitoring.md. `test rules` runs
alerts_test.yml, which lies beside this file. Then Prometheus scrapes the node under load, and each query of
the dashboard must return a number. Needs root, /dev/fuse, and Debian's package `prometheus`.
"""

import argparse
import json
import math
import shutil
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode

from aspenfs.cli.installation.install_system import SYSTEM_FILES
from aspenfs.daemon.status.metrics import SUCCESSORS
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for

PATIENCE_S = 120.0
VARIABLES = {"$job": "aspenfs", "$instance": ".+", "$__rate_interval": "5m"}  # as Grafana would fill them in


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--promtool",
        default="promtool",
        help="the program, with `prometheus` beside it; default: from the PATH",
    )


def request(address: str, path: str, body: str | None = None) -> str:
    with closing(HTTPConnection(address, timeout=PATIENCE_S)) as connection:
        connection.request("POST" if body else "GET", path, body)
        return connection.getresponse().read().decode()


def dashboard_queries() -> list[str]:
    """Returns the queries of all panels, and the selectors of the variables."""
    text = (SYSTEM_FILES / "dashboard.json").read_text()
    for name, value in VARIABLES.items():
        text = text.replace(name, value)
    dashboard = json.loads(text)
    variables = [one["query"] for one in dashboard["templating"]["list"] if one["type"] == "query"]
    return [
        *(target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", ())),
        *(query.removeprefix("label_values(").rpartition(",")[0] for query in variables),
    ]


def unanswered_queries(program: Path, node: Mount, addresses: dict[str, str]) -> dict[str, str]:
    """Returns the queries for which Prometheus has no number, with its last answers."""
    own, configuration = f"127.0.0.1:{free_port()}", node.base / "prometheus.yml"
    job = {
        "job_name": "aspenfs",
        "scrape_interval": "2s",
        "static_configs": [{"targets": [addresses["metrics"]]}],
    }
    configuration.write_text(json.dumps({"scrape_configs": [job]}))
    options = {
        "config.file": configuration,
        "storage.tsdb.path": node.base / "tsdb",
        "web.listen-address": own,
    }
    left = dict.fromkeys(dashboard_queries(), "")

    def are_answered() -> bool:
        (node.mountpoint / "kv/load").write_text("1")
        request(addresses["http"], "/v1/sys/health")
        request(addresses["etcd"], "/v3/kv/put", '{"key": "YQ=="}')
        for query in list(left):
            try:
                left[query] = request(own, f"/api/v1/query?{urlencode({'query': query})}")
                results = json.loads(left[query])["data"]["result"]
            except ConnectionError, ValueError, KeyError:  # it is starting, or the query is wrong
                continue
            if any(math.isfinite(float(one["value"][1])) for one in results):
                del left[query]
        return not left

    command = [program, "--log.level=error", *(f"--{name}={value}" for name, value in options.items())]
    with subprocess.Popen(command) as prometheus:
        try:
            wait_for(are_answered, PATIENCE_S)
        finally:
            prometheus.kill()
    return left


def run(arguments: argparse.Namespace) -> int:
    if (promtool := shutil.which(arguments.promtool)) is None:
        arguments.parser.error(f"{arguments.promtool} is not installed: apt-get install prometheus")
    rules = ("check", SYSTEM_FILES / "alerts.yml"), ("test", Path(__file__).with_name("alerts_test.yml"))
    codes = [subprocess.run([promtool, verb, "rules", file], check=False).returncode for verb, file in rules]
    addresses = {name: f"127.0.0.1:{free_port()}" for name in ("metrics", "http", "etcd")}
    with closing(Mount(",".join(map("=".join, addresses.items())), deadline_s=900)) as node:
        node.start()
        for command in (
            "secrets init",
            "topic create t",
            "topic group create t g",
            "topic publish t m",
            "hook put h --on kv.write -- /bin/true",
            "hook list",
            f"backup {node.base}/backup",
        ):
            node.aspen(*command.split())
        left = unanswered_queries(Path(promtool).with_name("prometheus"), node, addresses)
        text = request(addresses["metrics"], "/metrics")
    for query, answer in left.items():
        print(f"{query}\n    {answer}")
    print(f"dashboard: {len(dashboard_queries())} queries, {len(left)} without a number")
    done = subprocess.run(
        [promtool, "check", "metrics"], input=text, capture_output=True, text=True, check=False
    )
    findings = (done.stdout + done.stderr).splitlines()
    faults = [line for line in findings if line.partition(" ")[0].removeprefix("aspen_") not in SUCCESSORS]
    print(*faults, f"check metrics: {len(findings)} findings, {len(faults)} not on former names", sep="\n")
    return int(any(codes) or bool(faults or left))
