#!/usr/bin/env python3
"""Draws docs/images/ratios.svg: aspenfs's speed relative to its peers, from docs/performance.md.

It reads each table that has a peer's column, and compares that with the column `follower` or `aspenfs`.
"""

import argparse
import math
import re
import sys
from collections.abc import Iterator
from html import escape
from pathlib import Path

DOCS = Path(__file__).resolve().parents[1] / "docs"
OURS = {"GlusterFS": "follower", "the other system": "aspenfs"}  # by the peer's column
IS_RATE = {"microseconds": False, "requests per second": True, "files per second": True}
WIDTH, LINE, LEFT, RIGHT = 820, 20, 410, 770  # in pixels; the bars lie between LEFT and RIGHT
TITLE = "Speed of aspenfs as a multiple of its peer's (logarithmic; right is faster)"


def ratios(page: str) -> Iterator[tuple[str, str, float]]:
    """Yields the group, name and ratio of each row that has both figures. Raises ValueError or KeyError."""
    for table in re.findall(r"(?m)(?:^\|.*\n)+", page):
        head, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
        for peer in OURS.keys() & head:
            for cells in rows:
                row = dict(zip(head, cells, strict=True))
                if all(figures := (row[OURS[peer]], row[peer])):
                    ours, theirs = (float(figure.replace(",", "")) for figure in figures)
                    kind, ratio = (
                        ("Throughput", ours / theirs) if IS_RATE[head[0]] else ("Single calls", theirs / ours)
                    )
                    yield f"{kind} beside {row.get('', peer)}", cells[0].replace("`", ""), ratio


def draw(rows: list[tuple[str, str, float]]) -> str:
    """Returns the SVG, with a bar for each row that starts at equal speed."""
    logs = [0, *(math.log(ratio) for *_, ratio in rows)]
    scale = (RIGHT - LEFT) / (max(logs) - min(logs))
    equal, y, parts, last_group = round(LEFT - min(logs) * scale), LINE + 4, [], ""

    def text(x: int, words: str, anchor: str = "start", weight: str = "normal") -> None:
        parts.append(
            f'<text x="{x}" y="{y}" text-anchor="{anchor}" font-weight="{weight}">{escape(words)}</text>'
        )

    text(12, TITLE, weight="bold")
    for group, name, ratio in rows:
        if group != last_group:
            y += LINE + 8
            text(12, last_group := group, weight="bold")
        y += LINE
        length = round(math.log(ratio) * scale)
        colour, gap, anchor = ("#0072b2", 5, "start") if ratio >= 1 else ("#d55e00", -5, "end")
        box = f'x="{equal + min(length, 0)}" y="{y - 11}" width="{abs(length)}" height="13"'
        parts.append(f'<rect {box} fill="{colour}"/>')
        text(24, name)
        text(equal + length + gap, f"{ratio:.{1 + (ratio < 1)}f}", anchor)
    parts.append(f'<path d="M{equal} {2 * LINE + 12}V{y + 8}" stroke="#555"/>')
    y += LINE + 4
    text(equal, "as fast as the peer", "middle")
    size = f'width="{WIDTH}" height="{y + 12}"'
    start = f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {y + 12}"'
    start += f' font-family="sans-serif" font-size="13"><title>{TITLE}</title><rect {size} fill="#fff"/>'
    return "\n".join([start, *parts, "</svg>\n"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only exit with 1 if the chart is outdated")
    only_checks, chart = parser.parse_args().check, DOCS / "images/ratios.svg"
    try:
        drawn = draw(list(ratios((DOCS / "performance.md").read_text(encoding="utf-8")))).encode()
    except (KeyError, ValueError, ZeroDivisionError) as error:
        sys.exit(f"docs/performance.md needs positive numbers, and the headings in tools/chart.py: {error!r}")
    if not only_checks:
        chart.write_bytes(drawn)
    elif not chart.exists() or chart.read_bytes() != drawn:
        sys.exit("docs/images/ratios.svg is outdated: run tools/chart.py")


if __name__ == "__main__":
    main()
