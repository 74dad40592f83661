"""A whole job on a client gives the same tree as on a local disk, while its member is killed.

The seed chooses the job's call after which the member dies. ASPEN_TEST_SEED gives another one.
"""

import os
import random
import stat
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.sizes import sized
from tools.benchmarks.client_parts.jobs import JOBS, make_source, shell

SMALL_LOG = True
pytestmark = pytest.mark.mount

SEED = int(os.environ.get("ASPEN_TEST_SEED", "1"))
FILES = 48
CALLS_MIN = 4 * FILES  # each job sends more calls than this
VARY_ATTRIBUTES = """
chmod 755 tree/*/f*1
chmod 444 tree/*/f*2
chown 1234:5678 tree/*/f*3
ln -s f0 tree/d0/link
find tree -exec touch -h -d @1500000000.5 {} +
touch -d @1000000000 tree/*/f*4
"""
# These files record inode numbers, times or their own place.
UNEQUAL_CONTENT = (".git/index", ".git/logs/", "node_modules/.package-lock.json")


def describe(top: Path, begun_ns: int) -> dict[str, tuple[object, ...]]:
    """Maps each path to its attributes and content. A time that the job has not chosen counts as "new"."""
    tree = {}
    for path in (top, *top.rglob("*")):
        name = str(path.relative_to(top))
        found = path.lstat()
        content: object = None
        if stat.S_ISLNK(found.st_mode):
            content = path.readlink()
        elif stat.S_ISREG(found.st_mode) and not name.startswith(UNEQUAL_CONTENT):
            content = path.read_bytes()
        mtime = "new" if found.st_mtime_ns >= begun_ns else found.st_mtime_ns
        tree[name] = stat.filemode(found.st_mode), found.st_uid, found.st_gid, mtime, content
    return tree


@pytest.mark.parametrize("seed", range(SEED, SEED + sized(1, long=3)))
@pytest.mark.parametrize("name", ["tar x", "git clone", "rsync -a", "npm ci"])
def test_a_job_gives_the_same_tree_while_its_member_is_killed(cluster: Cluster, name: str, seed: int) -> None:
    job = JOBS[name]
    label = f"{name.split()[0]}-{seed}"
    moment = random.Random(label).randrange(CALLS_MIN)
    open_secrets(cluster)
    with ExitStack() as stack:
        begun_ns = time.time_ns() - 10**9  # a disk's clock is coarse
        source = make_source(stack, job._replace(pack=VARY_ATTRIBUTES + job.pack), FILES)
        shell(f"{job.prepare}\n{job.command}", source, source / "local")

        member, *others = random.Random(moment).sample(list(cluster), 3)
        make_export(member, label, "files", "--trust", "root")
        host = stack.enter_context(closing(ClientHost(4, cluster.network)))
        host.attach(add_client(member, label, f"for-{label}", member, *others))
        target = host.mountpoint / "files" / label
        shell(job.prepare, source, target)
        due_calls = host.figure("calls_total") + moment
        with ThreadPoolExecutor() as pool:
            running = pool.submit(shell, job.command, source, target)
            while host.figure("calls_total") < due_calls and not running.done():
                pass  # each poll takes a request, and a pause could miss the job
            member.kill()
            running.result()

        expected = describe(source / "local", begun_ns)
        assert describe(others[0].mountpoint / "files" / label, begun_ns) == expected
        assert describe(target, begun_ns) == expected
        assert host.figure("lost_files_total") == 0
