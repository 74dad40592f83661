"""Measures how some 170 everyday operations grow with the data, and ranks the worst.

    tools/bench wide --only keys refs --scales 10,100
    tools/bench wide --only "large-key:changes" "files:trash list" --scales 10 --against 0.11.0

Each suite gets a new single node for each scale, with the options of `aspen setup`. A scale multiplies the
suite's usual size. Each row runs once. It needs git.

    CPU s      of the caller, the daemons and their children; an idle node and the probe add 3% of a core
    growth     the CPU time for each item, to that at the previous scale; 1 is linear, and 0.1 is constant
    added MiB  the largest rise of the daemon's anonymous memory
    stall ms   the longest wait of the probe, which reads a small key twenty times a second
    busy ms    the most CPU time of the daemon's main thread during such a read; other load hardly changes it
    excess     the largest of growth, added MiB / 64 and busy ms / 100, by which the rows are ranked
"""

import argparse
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from tools.benchmarks.wide_parts import clients, files, forge, keys, secrets, topics
from tools.benchmarks.wide_parts.lab import FAILURES, Lab, Row
from tools.benchmarks.wide_parts.measuring import measure
from tools.harness.dispatch import ROOT, STOPPED
from tools.harness.figures import cell, print_table, save
from tools.harness.sources import release_or_checkout

QUICK = "--only flat-keys fields --scales 1"
GROWTH_CPU_S_MIN: Final = 0.5  # below this, the clock's ticks and a command's start decide the growth
USUAL_ADDED_MIB: Final = 64
USUAL_BUSY_MS: Final = 100
WORST_COUNT: Final = 10

Figures = dict[str, Any]  # of one row, by column


class Suite(NamedTuple):
    """`rows` fills a node to a size, and yields the operations to measure, in their order."""

    rows: Callable[[Lab, int], Iterator[Row]]
    usual_size: int


SUITES: Final = {
    "keys": Suite(keys.many_keys, 1000),
    "flat-keys": Suite(keys.flat_keys, 1000),
    "key-folders": Suite(keys.key_folders, 100),
    "key-releases": Suite(keys.key_releases, 10),
    "large-key": Suite(keys.large_key, 24),
    "secrets": Suite(secrets.many_secrets, 100),
    "secret-folders": Suite(secrets.secret_folders, 30),
    "fields": Suite(secrets.fields, 30),
    "certificates": Suite(secrets.certificates, 30),
    "people": Suite(secrets.people, 30),
    "files": Suite(files.many_files, 500),
    "full-node": Suite(files.full_node, 500),
    "kept-files": Suite(files.kept_files, 100),
    "one-file": Suite(files.one_file, 300),
    "refs": Suite(forge.refs, 100),
    "commits": Suite(forge.commits, 300),
    "repositories": Suite(forge.repositories, 10),
    "topics": Suite(topics.topics, 10),
    "client-mount": Suite(clients.client_mount, 100),
    "shares": Suite(clients.shares, 3),
    "clients": Suite(clients.many_clients, 10),
}


def selection(text: str) -> tuple[str, str]:
    """Returns the suite and the row of SUITE:ROW. The row is empty for a whole suite."""
    suite, _, row = text.partition(":")
    if suite not in SUITES:
        raise argparse.ArgumentTypeError(f"{suite} is none of the suites {', '.join(SUITES)}")
    return suite, row


def scales(text: str) -> list[int]:
    numbers = sorted({int(word) for word in text.split(",")})
    if numbers[0] < 1:
        raise argparse.ArgumentTypeError("a scale must be at least 1")
    return numbers


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--against", type=release_or_checkout, help="also this release, commit or checkout")
    parser.add_argument(
        "--only",
        type=selection,
        nargs="+",
        default=[(suite, "") for suite in SUITES],
        metavar="SUITE[:ROW]",
        help=", ".join(SUITES),
    )
    parser.add_argument("--scales", type=scales, default="1,10", help="(default: %(default)s)")
    parser.add_argument("--seconds", type=int, default=600, help="the time limit of one command")


def measured_rows(lab: Lab, suite: Suite, size: int, wanted: set[str]) -> Iterator[tuple[str, Figures]]:
    """Yields the figures of the wanted rows; of all if one name is empty. It ends after the last of them."""
    is_whole = "" in wanted
    missing = wanted - {""}
    for row in suite.rows(lab, size):
        if is_whole or row.name in wanted:
            figures = measure(lab, row)
            yield row.name, figures
            if "error" in figures and row.is_needed:
                raise RuntimeError(f"later rows need {row.name!r}")
        elif row.is_needed:
            lab.run(row)
        missing.discard(row.name)
        if not (is_whole or missing):
            return
    if missing:
        raise RuntimeError(f"it has no row {min(missing)!r}")


def rated(figures: Figures, smaller: Figures | None) -> Figures:
    """Adds the growth since the same row at the previous scale, and the excess."""
    growth = None
    if smaller is not None and figures["CPU s"] >= GROWTH_CPU_S_MIN:
        growth = (figures["CPU s"] / figures["size"]) / (max(smaller["CPU s"], 0.01) / smaller["size"])
    excess = max(growth or 0, figures["added MiB"] / USUAL_ADDED_MIB, figures["busy ms"] / USUAL_BUSY_MS)
    return figures | {"growth": growth, "excess": excess}


class Results:
    """The figures of one version of the code."""

    def __init__(self, name: str, source: Path) -> None:
        self.name = name
        self.source = source
        self.rows: dict[str, list[Figures]] = {}  # by SUITE:ROW, an entry for each scale
        self.has_failed = False

    def run_suite(self, name: str, wanted: set[str], scale: int, seconds: int) -> None:
        suite = SUITES[name]
        size = suite.usual_size * scale
        with ExitStack() as stack:
            try:
                lab = Lab(self.source, seconds, stack)
                for row, figures in measured_rows(lab, suite, size, wanted):
                    self._add(f"{name}:{row}", {"size": size, **figures})
            except FAILURES as error:
                print(f"{self.name}: {name} stopped at size {size:,}: {error}", file=sys.stderr)
                self.has_failed = True

    def _add(self, row: str, figures: Figures) -> None:
        earlier = self.rows.setdefault(row, [])
        earlier.append(rated(figures, earlier[-1] if earlier else None))
        self.has_failed |= "error" in figures
        print(f"{self.name}: {row}:", ", ".join(f"{name} {cell(value)}" for name, value in figures.items()))

    def largest(self) -> dict[str, Figures]:
        """Returns each row at the largest scale that it has reached."""
        return {row: figures[-1] for row, figures in self.rows.items()}


def print_results(versions: list[Results]) -> None:
    """Prints all rows of each version, and then the worst rows of the first beside those of the others."""
    tables = {results.name: results.largest() for results in versions}
    for name, table in tables.items():
        print_table(name, table)
    first = tables[versions[0].name]
    worst = {}
    for row in sorted(first, key=lambda row: first[row]["excess"], reverse=True)[:WORST_COUNT]:
        for name, table in tables.items():
            worst[f"{row}, {name}"] = table.get(row, {})
    print_table("the worst rows", worst)


def run(arguments: argparse.Namespace) -> int:
    versions = [Results("now", ROOT)]
    if arguments.against:
        versions.insert(0, Results("before", arguments.against))
    wanted: dict[str, set[str]] = {}  # the names of rows, by suite
    for suite, row in arguments.only:
        wanted.setdefault(suite, set()).add(row)
    with suppress(*STOPPED):
        for suite, rows in wanted.items():
            for scale in arguments.scales:
                for results in versions:
                    results.run_suite(suite, rows, scale, arguments.seconds)
    print_results(versions)
    save(arguments, {results.name: results.rows for results in versions})
    return int(any(results.has_failed for results in versions))
