"""The programs of `tools/stress clients`: `client_programs.py PROGRAM HOST DIRECTORY HASTE` runs one.

It works until its standard input ends. For each step it prints a line of JSON: when the step began, and
"stored" with the items that were acknowledged, "error" with a failed call, or "wrong" with a wrong result.
"""

import fcntl
import itertools
import json
import os
import random
import select
import sqlite3
import sys
import time
from contextlib import closing

BUSY_S = 900  # that SQLite waits for a lock
LOCKED_S = 1.0  # between reading and writing under a lock, so that events fall there
NUMBERS = itertools.count(1)
haste = 1.0  # divides all pauses


def transactions(path, who, count=None):
    with closing(sqlite3.connect(path, timeout=BUSY_S, isolation_level=None)) as database:
        for number in itertools.islice(NUMBERS, count):
            database.execute("BEGIN IMMEDIATE")
            before = database.execute("SELECT max(rowid) FROM items").fetchone()[0] or 0
            database.execute("INSERT INTO items VALUES (?)", [f"{who} {number}"])
            time.sleep(LOCKED_S / haste)
            database.execute("COMMIT")
            yield [f"{before + 1}: {who} {number}"]


def counter(host):
    with open("counter", "r+b", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        value = int(file.read(12)) + 1
        time.sleep(LOCKED_S / haste)
        os.pwrite(file.fileno(), b"%12d" % value, 0)
    yield [str(value)]


def log(host):
    with open("log", "ab", buffering=0) as file:
        while True:
            lines = [f"{host} {next(NUMBERS)}" for _ in range(4)]
            for line in lines:
                file.write(f"{line}\n".encode())
                time.sleep(1.5 / haste)
            os.fsync(file.fileno())
            yield lines


# By name: its file, the mean pause after a step in seconds, and its steps from open to close.
PROGRAMS = {
    "service": ("wal-{}.db", 6, lambda host: transactions(f"wal-{host}.db", "service")),
    "job": ("wal-{}.db", 16, lambda host: transactions(f"wal-{host}.db", "job", 1)),
    "shared": ("shared.db", 14, lambda host: transactions("shared.db", host)),
    "counter": ("counter", 4, counter),
    "log": ("log", 0, log),
}


def outcomes(steps, host):
    while True:
        try:
            for items in steps(host):
                yield "stored", items
        except (OSError, sqlite3.OperationalError) as error:
            yield "error", f"{error} {getattr(error, 'sqlite_errorname', '')}"
            time.sleep(1)
        except (ValueError, sqlite3.DatabaseError) as error:
            yield "wrong", repr(error)


def main(program, host, directory):
    os.chdir(directory)
    (_, pause_s, steps), begun_s = PROGRAMS[program], time.monotonic()
    for outcome in outcomes(steps, host):
        print(json.dumps([begun_s, *outcome]), flush=True)
        if select.select([sys.stdin], [], [], random.uniform(0.5, 1.5) * pause_s / haste)[0]:
            return
        begun_s = time.monotonic()


if __name__ == "__main__":
    haste = float(sys.argv.pop())
    main(*sys.argv[1:])
