"""A job that enters the folder `live` again and again, and works in it until some deploys have passed.

Usage: release_job.py NAME SEED LIVE COUNT. The file COUNT has a byte for each deploy, and the job ends when
it is removed. It prints a line for each round, and fails if it meets the keys of another release.
"""

import errno
import os
import random
import sys
from pathlib import Path

EXPECTED = errno.ENOENT, errno.ESTALE, errno.EIO  # a removed release, a missed rename, a crashed daemon


def deploys():
    try:
        return os.stat(count_file).st_size
    except FileNotFoundError:
        sys.exit(0)


def work():
    release = Path("cert").read_text()
    last = deploys() + chance.randint(1, 4)
    with open(f"log-{name}", "ab", buffering=0) as log:
        while (count := deploys()) < last:
            values = Path("key").read_text(), Path("sub/conf").read_text()
            assert values == (release, release), (release, values)
            made = Path(f"sub/made-{name}-{release}")
            made.write_text(release)
            log.write(f"{release}\n".encode())
            releases = {other.split("-")[2] for other in os.listdir("sub") if other != "conf"}
            assert releases <= {release}, (release, releases)
            made.unlink()
            print("former" if count > int(release) else "live", flush=True)


name, seed, live, count_file = sys.argv[1:]
chance = random.Random(f"{seed} {name}")
while deploys() >= 0:
    try:
        os.chdir(live)
        work()
    except OSError as failure:
        if failure.errno not in EXPECTED:
            raise
        print(errno.errorcode[failure.errno], flush=True)
