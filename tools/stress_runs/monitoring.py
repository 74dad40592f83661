"""Has Prometheus' promtool judge the metrics of a node, and the alert rules.

`check metrics` may find only the former names of docs/monitoring.md. `test rules` runs alerts_test.yml, which
lies beside this file. Needs root, /dev/fuse, and promtool (Debian's package `prometheus`).
"""

import argparse
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

from aspenfs.cli.install_system import SYSTEM_FILES
from aspenfs.daemon.status.metrics import SUCCESSORS
from tests.support.mount.mounting import Mount


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--promtool", default="promtool", help="the program; default: from the PATH")


def scrape() -> str:
    with closing(Mount()) as node:
        node.start()
        for command in (
            "secrets init",
            "topic create t",
            "topic group create t g",
            "topic publish t m",
            "hook put h --on kv.write -- /bin/true",
            "hook list",
        ):
            node.aspen(*command.split())
        return (node.mountpoint / "cluster/metrics").read_text()


def run(arguments: argparse.Namespace) -> int:
    if (promtool := shutil.which(arguments.promtool)) is None:
        arguments.parser.error(f"{arguments.promtool} is not installed: apt-get install prometheus")
    rules = ("check", SYSTEM_FILES / "alerts.yml"), ("test", Path(__file__).with_name("alerts_test.yml"))
    codes = [subprocess.run([promtool, verb, "rules", file], check=False).returncode for verb, file in rules]
    done = subprocess.run(
        [promtool, "check", "metrics"], input=scrape(), capture_output=True, text=True, check=False
    )
    findings = (done.stdout + done.stderr).splitlines()
    faults = [line for line in findings if line.partition(" ")[0].removeprefix("aspen_") not in SUCCESSORS]
    print(*faults, f"check metrics: {len(findings)} findings, {len(faults)} not on former names", sep="\n")
    return int(any(codes) or bool(faults))
