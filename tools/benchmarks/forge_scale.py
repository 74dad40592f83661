"""Pushes, collects, verifies and clones a large generated repository, and compares every object id.

For each step: its time, the daemon's peak memory so far (without git's), and the longest wait for a
statfs(2), which the daemon's loop answers. The loop has stood still for no longer than that.
"""

import argparse
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from tests.support.forge import gits
from tests.support.mount.mounting import BIN, Mount
from tools.harness.figures import memory_mib, report
from tools.harness.fixtures import new_mount

QUICK = "--objects 100"
FILES = 21  # of each commit; with three trees and itself it has 25 new objects
STEP_S = 3_600


def history(objects: int) -> bytes:
    """For git fast-import."""
    lines = []
    for number in range(objects // (FILES + 4)):
        lines.append(f"commit refs/heads/main\ncommitter A <a@b> {1_600_000_000 + number} +0000\ndata 0\n")
        for file in range(FILES):
            text = f"{number} {file}\n" + "".join(f"line {line * number}\n" for line in range(20))
            lines.append(f"M 644 inline d{number % 31}/d{number % 29}/f{file}\ndata {len(text)}\n{text}\n")
    return "".join(lines).encode()


def must(mount: Mount, command: str, stdin: bytes = b"") -> bytes:
    done = gits.run(mount.base, *command.split(), uid=0, stdin=stdin, timeout_s=STEP_S, **mount.environment)
    if done.returncode:
        sys.exit(f"{command}: {done.stdout.decode(errors='replace')}")
    return done.stdout


def measure(mount: Mount, command: str) -> dict[str, float]:
    begun, longest = time.monotonic(), 0.0
    with ThreadPoolExecutor(1) as pool:
        work = pool.submit(must, mount, command)
        while not work.done():
            asked = time.monotonic()
            os.statvfs(mount.mountpoint)
            longest = max(longest, time.monotonic() - asked)
            time.sleep(0.005)
        work.result()
    peak_mib = memory_mib(mount.pid, field="VmHWM")
    return {"s": time.monotonic() - begun, "daemon, MiB": peak_mib, "longest wait, ms": longest * 1000}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--objects", type=int, default=500_000)


def run(arguments: argparse.Namespace) -> None:
    mount, rows = new_mount(), {}
    bare = mount.start().aspen("forge", "create", "large").decode().strip()
    must(mount, "git init -q --bare -b main source")
    must(mount, "git -C source fast-import --quiet", history(arguments.objects))
    rows["push"] = measure(mount, f"git -C source push -q {bare} main~1:refs/heads/main")
    rows["push of one commit"] = measure(mount, f"git -C source push -q {bare} main")
    must(mount, f"git -C {bare} hash-object -w --stdin", b"unreachable")
    rows["gc"] = measure(mount, f"{BIN}/aspen forge gc large")
    rows["gc --prune now --force"] = measure(mount, f"{BIN}/aspen forge gc large --prune now --force")
    rows["fsck"] = measure(mount, f"{BIN}/aspen forge fsck large")
    rows["clone"] = measure(mount, f"git clone -q --bare --no-local {bare} clone")
    listing = "cat-file --batch-all-objects --batch-check=%(objectname)"
    ids = {must(mount, f"git -C {one} {listing}") for one in ("source", bare, "clone")}
    mount.assert_healthy()
    report(arguments, "step", rows)
    if len(ids) > 1:
        sys.exit("source, forge and clone have different objects")
    print(f"\n{len(ids.pop().split())} objects, equal in source, forge and clone")
