"""Compares the time of the forge's pages with that in another release or checkout.

    tools/bench forge-pages --against 0.11.0

Each side is a node of its own, and they take turns. The first table has the pages of `tools/bench gitea`.
Then both nodes get many repositories with open issues, each with a recent comment, for the second table.
Five people take turns, so a fifth of the issues has an answer for the visitor. "The first loads" are those
in which a node reads the new issues, to find what waits.

A page is its HTML alone, on a kept connection. The ratio is the median of the rounds' ratios. It needs root.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.forge.gits import commit, git
from tests.support.mount.smart_http import Server
from tools.benchmarks.gitea import TEXT, choose_samples, page_paths, timed
from tools.harness.dispatch import ROOT
from tools.harness.figures import in_turn, median_ratio, new_samples, print_table, save
from tools.harness.fixtures import connect, new_cluster, scratch
from tools.harness.sources import release_or_checkout
from tools.stress_runs.gitea_server import Browser

QUICK = "--rounds 1 --repositories 2 --issues 5"
PEOPLE = ("games", "daemon", "bin", "sys", "nobody")  # users of every Debian; the first is the visitor
COMMENTS = 30  # on the issue of the first table, and as many issues
CLIENTS = 4  # that fill a node at the same time, and so share its syncs
ITEMS_PER_LOAD = 400  # a little less than a load of the start page reads


class Side:
    """A node with the repository `real`, and a visitor."""

    def __init__(self, code, source, proposed):
        (self.node,) = new_cluster(1, source=code)
        server = Server(self.node)
        self.node.start(f"create,http=127.0.0.1:{server.port}")
        server.init_secrets()
        self.bare = self.node.mountpoint / "forge/real.git"
        server.call("forge.create", name="real", writers=PEOPLE)
        git(source, "push", "-q", self.bare, "main", f"{proposed}~:refs/heads/base", "--tags")
        git(source, "push", "-q", self.bare, f"{proposed}:refs/heads/topic")
        for number in range(COMMENTS):
            server.call("tracker.open", name="real", title=f"Issue {number}", body=TEXT)
            server.call("tracker.comment", name="real", number=1, text=TEXT)
        server.call("tracker.open_patch", name="real", source="topic", target="base")
        self.browser = Browser(server.port, "/sign-in", token=server.token(PEOPLE[0]))

    def add_repository(self, name, issues):
        with connect(self.node) as client:
            client.call("forge.create", name=name, writers=PEOPLE)
            for number in range(1, issues + 1):
                author, commenter = in_turn(PEOPLE, number)[:2]
                client.call("tracker.open", name=name, title=f"Issue {number}", body=TEXT, user=author)
                client.call("tracker.comment", name=name, number=number, text=TEXT, user=commenter)

    def load(self, path):
        status, body = self.browser.ask(path)
        assert status == 200, f"{path}: {status}"
        return body


def add_arguments(parser):
    parser.add_argument(
        "--against", type=release_or_checkout, default=ROOT, help="a release, or a built checkout"
    )
    parser.add_argument(
        "--source", type=Path, default=ROOT, help="its HEAD and tags (default: this checkout)"
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--repositories", type=int, default=50)
    parser.add_argument("--issues", type=int, default=200, help="of each repository")


def one_round(sides, pages, rows, number):
    for page, path in pages.items():
        for name in in_turn(sides, number):
            with timed(rows[page][name]):
                sides[name].load(path)


def measure_repository(sides, source, pages, rounds):
    """Each round pushes a commit, so that no page of the branch's tip is cached."""
    rows = new_samples()
    for number in range(1 + rounds):
        commit(source, "bench.txt", f"{number}\n")
        for side in sides.values():
            git(source, "push", "-q", side.bare, "main")
        one_round(sides, pages, rows if number else new_samples(), number)
    return rows


def measure_waiting(sides, arguments):
    begun = time.monotonic()
    with ThreadPoolExecutor(CLIENTS * len(sides)) as pool:
        fills = [
            pool.submit(side.add_repository, f"team/r{number}", arguments.issues)
            for number in range(arguments.repositories)
            for side in sides.values()
        ]
    for fill in fills:
        fill.result()
    print(f"The issues were written in {time.monotonic() - begun:.0f} s.")
    rows = new_samples()
    for number in range(1 + arguments.repositories * arguments.issues // ITEMS_PER_LOAD):
        one_round(sides, {"start, the first loads": "/"}, rows, number)
    pages = {"start": "/", "issue list": "/forge/team/r0/-/issues", "For me": "/waiting"}
    for number in range(3 * arguments.rounds):
        one_round(sides, pages, rows, number)
    assert b" answered " in sides["now"].load("/waiting")
    return rows


def run(arguments):
    source = scratch() / "source"
    git(source.parent, "clone", "-q", arguments.source.resolve(), "source")
    file, changed, proposed = choose_samples(source)
    sides = {"before": Side(arguments.against, source, proposed), "now": Side(ROOT, source, proposed)}
    paths = page_paths(file, changed, COMMENTS + 1, "return")
    pages = {name: f"/forge/real{ours}" for name, (ours, _) in paths.items()}
    tables = {
        "ms, one repository": measure_repository(sides, source, pages, arguments.rounds),
        f"ms, {arguments.repositories} repositories of {arguments.issues} issues": measure_waiting(
            sides, arguments
        ),
    }
    for title, rows in tables.items():
        for row in rows.values():
            row["ratio"] = median_ratio(row["now"], row["before"])
        print_table(title, rows)
    save(arguments, tables)
