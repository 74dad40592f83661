"""Measures processes, interleaves rounds, and reports figures as a table and as JSON."""

import argparse
import json
import os
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

Samples = dict[str, dict[str, list[Any]]]  # by row and column, a value for each round


def cpu_s(*pids: int) -> float:
    """Returns the CPU time of these processes so far, with all their threads: clock_getcpuclockid(3)."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def memory_mib(*pids: int, field: str = "RssAnon") -> float:
    """Returns a field of proc_pid_status(5), summed over these processes. RssAnon leaves out mapped files."""
    texts = (Path(f"/proc/{pid}/status").read_text() for pid in pids)
    return sum(int(text.partition(f"{field}:")[2].split()[0]) for text in texts) / 1024


def _children(pid: int) -> list[int]:
    listings = Path(f"/proc/{pid}/task").glob("*/children")
    return [int(child) for listing in listings for child in listing.read_text().split()]


def family_mib(pid: int) -> float:
    """Returns the anonymous memory of a process and its descendants."""
    try:
        return memory_mib(pid) + sum(map(family_mib, _children(pid)))
    except OSError, IndexError:  # it has exited meanwhile
        return 0


def family_cpu_s(pid: int) -> float:
    """Returns the CPU time of a process and its descendants so far, with those that have exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        reaped_ticks = int(fields[13]) + int(fields[14])  # cutime and cstime of proc_pid_stat(5)
        return cpu_s(pid) + reaped_ticks / os.sysconf("SC_CLK_TCK") + sum(map(family_cpu_s, _children(pid)))
    except OSError:  # it has exited meanwhile
        return 0


def in_turn[Item](items: Iterable[Item], number: int) -> list[Item]:
    """Returns the order of the items in round `number`: each round begins with the next one."""
    order = list(items)
    first = number % len(order)
    return order[first:] + order[:first]


def interleaved[Item](items: Iterable[Item], rounds: int) -> Iterator[tuple[int, Item]]:
    """Yields each item in each round, with the round's number, so that a machine's noise falls on all."""
    order = list(items)
    return ((number, item) for number in range(rounds) for item in in_turn(order, number))


def new_samples() -> Samples:
    """Returns a table whose cells are lists that appear at their first use."""
    return defaultdict(lambda: defaultdict(list))


def median(values: Iterable[float | None]) -> float | None:
    """Returns the median of the values that are not None, if there are any."""
    present = [value for value in values if value is not None]
    return statistics.median(present) if present else None


def median_ratio(above: Iterable[float | None], below: Iterable[float | None]) -> float | None:
    """Returns the median of the rounds' ratios, which is steadier than the ratio of the medians."""
    return median(one / other for one, other in zip(above, below, strict=False) if one and other)


def cell(value: object) -> str:
    """Formats a figure. A list stands for its median."""
    match value:
        case list():
            return cell(median(value))
        case None:
            return "-"
        case int() | float():
            return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
    return str(value)


def print_table(title: str, rows: Mapping[Any, Mapping[str, object]]) -> None:
    """Prints figures, given by row and column, as a Markdown table with `title` over the rows' names."""
    columns = list(dict.fromkeys(column for row in rows.values() for column in row))
    lines = [[title, *columns]]
    lines += [[cell(name), *(cell(row.get(column, "")) for column in columns)] for name, row in rows.items()]
    first, *widths = (max(3, *map(len, column)) for column in zip(*lines, strict=True))
    lines.insert(1, ["-" * first, *("-" * (width - 1) + ":" for width in widths)])
    print()
    for name, *cells in lines:
        print("|", " | ".join([name.ljust(first), *map(str.rjust, cells, widths, strict=False)]), "|")


def print_values(title: str, values: Mapping[str, object]) -> None:
    """Prints a table with one figure in each row."""
    print_table(title, {name: {"value": value} for name, value in values.items()})


def save(arguments: argparse.Namespace, results: object) -> None:
    """Writes the results to the file of `--json`, if given, with the command and facts of the machine."""
    if arguments.json:
        meta = {
            "argv": sys.argv[1:],
            "time": time.strftime("%F %T"),
            "kernel": os.uname().release,
            "cpus": os.cpu_count(),
            "load": os.getloadavg(),
        }
        arguments.json.write_text(json.dumps({"meta": meta, "results": results}, indent=1) + "\n")


def report(arguments: argparse.Namespace, title: str, rows: Mapping[Any, Mapping[str, object]]) -> None:
    """Prints a table, and saves the same figures."""
    print_table(title, rows)
    save(arguments, rows)
