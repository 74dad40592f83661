"""Draws the main ratios as an SVG picture, from the files that other benchmarks wrote with --json.

    tools/bench picture files.json cluster.json kv.json ... --output docs/images/speed.svg

It takes the files of `files`, `cluster`, `objects`, `kv`, `topics`, `vault` and `gitea`, from the commands in
docs/performance.md. A bar is the median of the rounds' ratios, and the line across it is their range.
"""

import argparse
import json
import math
import statistics
import sys
from pathlib import Path
from typing import Any, Final, NamedTuple
from xml.sax.saxutils import escape

WIDTH, ROW, LEFT, RIGHT = 820, 20, 330, 770
LOWEST, HIGHEST = 1 / 32, 16


class Bar(NamedTuple):
    """A ratio of two figures, each named by its keys in the results. For times, ours is the one below."""

    label: str
    above: tuple[str, ...]
    below: tuple[str, ...]


def columns(above: str, below: str, rows: dict[str, str], *within: str) -> list[Bar]:
    return [Bar(label, (*within, row, above), (*within, row, below)) for row, label in rows.items()]


FILES: Final = {"stat_hot": "stat", "seq_write": "sequential write", "seq_read_cold": "sequential read"}
NAMES: Final = {"create_plain": "create", "rename": "rename", "tar_x": "tar x"}
OBJECTS: Final = {
    "write MiB/s": "write 1 GiB",
    "read MiB/s": "read 1 GiB",
    "read files/s": "read small files",
}
REQUESTS: Final = {
    f"{work}, {n} at once": f"{work}, {n} at once" for work in ("read", "write") for n in (1, 16)
}
PUBLISHES: Final = {f"publishes/s, {n} at once": f"publish, {n} at once" for n in (1, 16)}
GIT: Final = {"clone": "clone", "push of a commit": "push of a commit", "page: home": "home page"}
KEYS: Final = [
    Bar(row, (f"{row}, aspen", "operations/s"), (f"{row}, etcd", "operations/s"))
    for row in ("put, 1 at once", "put, 16 at once", "get, 16 at once")
]
GROUPS: Final = (  # the benchmark, a title, and its bars
    ("files", "One node and ext4", columns("aspen", "ext4", FILES | {"create_plain": "create"})),
    ("cluster", "Three nodes and GlusterFS", columns("wsync", "gluster", NAMES)),
    ("cluster", "With nowsync, and MooseFS", columns("nowsync", "moosefs", NAMES)),
    ("objects", "An object store, and JuiceFS", columns("aspenfs", "JuiceFS", OBJECTS, "through")),
    ("kv", "Keys, and etcd", KEYS),
    ("topics", "Topics, and NATS JetStream", columns("aspenfs", "nats", PUBLISHES)),
    ("vault", "Secrets by HTTP, and Vault", columns("aspenfs", "Vault", REQUESTS)),
    ("gitea", "The forge, and Gitea", columns("Gitea", "aspenfs", GIT, "times")),
)


def rounds(results: Any, keys: tuple[str, ...]) -> list[float]:
    for key in keys:
        results = results[key]
    return results if isinstance(results, list) else [results]


def x_of(ratio: float) -> float:
    return round(
        LEFT + (RIGHT - LEFT) * math.log(min(max(ratio, LOWEST), HIGHEST) / LOWEST, HIGHEST / LOWEST), 1
    )


def text(x: float, y: float, words: str, anchor: str = "start", weight: str = "normal") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" font-weight="{weight}">{escape(words)}</text>'


def draw_bar(y: int, label: str, ratios: list[float]) -> list[str]:
    ratio, low, high = statistics.median(ratios), x_of(min(ratios)), x_of(max(ratios))
    color = "#3b82c4" if ratio >= 1 else "#e08a2e"
    return [
        text(LEFT - 10, y + 4, label, "end"),
        f'<path d="M{x_of(1)} {y}H{x_of(ratio)}" stroke="{color}" stroke-width="13"/>',
        f'<path d="M{low} {y}H{high}" stroke="#222"/>',
        text(WIDTH - 8, y + 4, f"{ratio:.2f}" if ratio < 1 else f"{ratio:.1f}", "end"),
    ]


def draw(results: dict[str, Any], caption: str) -> str:
    """Returns the picture of the results, given by benchmark. Raises KeyError if a row is missing."""
    shapes, y = [], 50
    for name, title, bars in (group for group in GROUPS if group[0] in results):
        y += ROW // 2
        shapes.append(text(8, y + 4, title, weight="bold"))
        for label, above, below in bars:
            pairs = zip(rounds(results[name], above), rounds(results[name], below), strict=False)
            shapes += draw_bar(y, label, [one / other for one, other in pairs])
            y += ROW
    grid = [text(8, 18, caption)]
    for power in range(round(math.log2(LOWEST)), round(math.log2(HIGHEST)) + 1):
        grid.append(f'<path d="M{x_of(2**power)} 46V{y - 8}" stroke="{"#ddd" if power else "#222"}"/>')
        grid.append(text(x_of(2**power), 40, f"1/{2**-power}" if power < 0 else str(2**power), "middle"))
    font = 'font-family="sans-serif" font-size="12"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y}" {font}>'
    return "\n".join([head, '<rect width="100%" height="100%" fill="#fff"/>', *grid, *shapes, "</svg>\n"])


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("files", nargs="+", type=Path, metavar="FILE.json")
    parser.add_argument("--output", type=Path, default=Path("speed.svg"), help="default: %(default)s")


def run(arguments: argparse.Namespace) -> None:
    try:
        runs = [json.loads(path.read_text()) for path in arguments.files]
        results = {each["meta"]["argv"][0]: each["results"] for each in runs}
        if unknown := results.keys() - {name for name, _, _ in GROUPS}:
            sys.exit(f"the picture has no bars for {', '.join(sorted(unknown))}")
        machines = {
            f"Linux {each['meta']['kernel'].partition('-')[0]}, {each['meta']['cpus']} CPUs" for each in runs
        }
        if len(machines) > 1:
            sys.exit(f"the figures are from different machines: {'; '.join(sorted(machines))}")
        caption = (
            f"The speed of aspenfs as a multiple of the other system's ({machines.pop()}). Right is faster."
        )
        arguments.output.write_text(draw(results, caption))
    except (OSError, ValueError, KeyError) as error:
        sys.exit(f"not the JSON of the commands in docs/performance.md: {error!r}")
    print(arguments.output)
