"""Measures commands by login from the portable `aspen`, beside the same ones from the full installation.

Both use one saved login at a member's HTTPS address. `aspen.pyz` is the file itself, without bytecode.
"""

import argparse
import subprocess
import sys
import time

from aspenfs.features.setup.web.portable import build_archive
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN
from tests.support.portable.member import Member
from tools.benchmarks.commands import children_cpu_s
from tools.harness.figures import interleaved, median_ratio, new_samples, report
from tools.harness.fixtures import Loopback

QUICK = "--rounds 1"
FULL = "full"
LINES = ("version", "secrets get secret/app/db", "forge list", "run --env secret/app/db -- true")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rounds", type=int, default=9)


def run(arguments: argparse.Namespace) -> None:
    rows = new_samples()
    with Cluster(1, network=Loopback(1)) as cluster:
        member = Member(cluster[1])
        laptop = member.admit("ann", cluster[1].base / "laptop")
        archive = laptop.home / "aspen.pyz"
        archive.write_bytes(build_archive())
        programs = {
            FULL: [BIN / "aspen"],
            "portable": [laptop.launcher],
            "aspen.pyz": [sys.executable, archive],
        }
        cases = [(line, program) for line in LINES for program in programs]
        # A state directory without a node keeps the full program from a node of this machine.
        environment = laptop.environment | {"ASPEN_STATE_DIR": str(laptop.home), "ASPEN_ADDRESS": member.url}
        for number, (line, program) in interleaved(cases, arguments.rounds + 1):
            began_s = time.perf_counter()
            cpu_before_s = children_cpu_s()
            subprocess.run(
                [*programs[program], *line.split()], env=environment, capture_output=True, check=True
            )
            if number:  # the first round writes the bytecode
                row = rows[f"{program}: {line}"]
                row["ms"].append((time.perf_counter() - began_s) * 1e3)
                row["ms of CPU"].append((children_cpu_s() - cpu_before_s) * 1e3)
    for line, program in cases:
        row = rows[f"{program}: {line}"]
        row["times the full one"] = [median_ratio(row["ms"], rows[f"{FULL}: {line}"]["ms"])]
    report(arguments, "command", rows)
