"""Measures how long the control socket waits for its turn while file operations saturate the daemon.

Processes create, write, stat, rename and unlink in DIR without a pause; meanwhile one asks the control
socket of STATE_DIR for a key every 10 ms. Prints the distribution of its answers' latency, idle and
loaded, and the rate of file operations. The latency includes this process's own wait for a CPU.
"""

import argparse
import multiprocessing
import os
import statistics
import time
from pathlib import Path

from aspenfs.client.connection import ControlClient
from tools.harness.dispatch import CLEANUP
from tools.harness.figures import report
from tools.harness.fixtures import scratch

QUICK = "--seconds 0.5"


def load(
    base: str, number: int, end_s: float, done: "multiprocessing.sharedctypes.Synchronized[int]"
) -> None:
    count = 0
    while time.monotonic() < end_s:
        path = f"{base}/{number}-{count}"
        descriptor = os.open(path, os.O_CREAT | os.O_WRONLY, 0o644)
        os.write(descriptor, b"x" * 1024)
        os.close(descriptor)
        os.stat(path)
        os.rename(path, path + "~")
        os.unlink(path + "~")
        count += 1
    with done.get_lock():
        done.value += count


def latencies_ms(socket: str, end_s: float) -> list[float]:
    found = []
    with ControlClient(socket) as client:
        while time.monotonic() < end_s:
            start = time.monotonic()
            client.get(b"no such key")
            found.append((time.monotonic() - start) * 1000)
            time.sleep(0.01)
    return found


def summarise(found: list[float]) -> dict[str, float]:
    found.sort()
    p99 = found[int(len(found) * 0.99)]
    return {
        "answers": len(found),
        "median ms": statistics.median(found),
        "p99 ms": p99,
        "worst ms": found[-1],
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("directory", type=Path, metavar="DIR")
    parser.add_argument("state", type=Path, metavar="STATE_DIR")
    parser.add_argument("--clients", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=5.0)


def run(arguments: argparse.Namespace) -> None:
    socket = str(arguments.state / "ctl.sock")
    rows = {"idle": summarise(latencies_ms(socket, time.monotonic() + 1))}
    base = scratch(arguments.directory)
    done = multiprocessing.Value("l", 0)
    end_s = time.monotonic() + arguments.seconds
    clients = [
        multiprocessing.Process(target=load, args=(str(base), number, end_s, done))
        for number in range(arguments.clients)
    ]
    for client in clients:
        client.start()
        CLEANUP.callback(client.kill)
    rows["saturated"] = summarise(latencies_ms(socket, end_s))
    for client in clients:
        client.join()
    rows["saturated"]["file operations/s"] = done.value * 6 / arguments.seconds
    report(arguments, "daemon", rows)
