"""Settings of the whole run: Hypothesis, the order of the files, and the isolation of parallel workers."""

import ctypes
import gc
import signal
import subprocess
from itertools import groupby
from pathlib import Path
from typing import Final

import pytest
from hypothesis import HealthCheck, settings

from tests.chunks.bucket.isolation import isolate_from_aws
from tests.mount.networks import without_mounts

_CLONE_NEWNS: Final = 0x20000
_HERE: Final = Path(__file__).parent
# Files in these directories take up to minutes. They all start within this share of the run, so that no
# worker is left alone with one at the end.
_LONG: Final = {_HERE / "sim": 0.7, _HERE / "mount/cluster": 0.8, _HERE / "mount": 0.95}

# No limits of time: they would measure the load of the machine. The same code gets the same examples, unless
# `--hypothesis-profile explore` asks for new ones.
settings.register_profile(
    "explore", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=False
)
settings.register_profile("aspenfs", settings.get_profile("explore"), derandomize=True)
settings.load_profile("aspenfs")


def _is_worker(config: pytest.Config) -> bool:
    return hasattr(config, "workerinput")


def pytest_configure(config: pytest.Config) -> None:
    config.option.loadscopereorder = False  # or xdist sorts the files by their number of tests
    isolate_from_aws()
    # A shell starts a background job with SIGINT ignored, and the commands under test would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Some tests make a mount namespace. It would hold a copy of every mount of the other workers, and keep
    # their daemons from ending at umount. Without the privilege for this call, no such test runs either.
    if _is_worker(config) and ctypes.CDLL(None).unshare(_CLONE_NEWNS) == 0:
        subprocess.run(["mount", "--make-rprivate", "/"], check=True)
        subprocess.run(["sh", "-c", without_mounts()], check=False)  # one may have gone meanwhile


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Spreads the files of each directory evenly over a parallel run.

    Simulations only compute and clusters mostly wait. Side by side they keep the processors busy.
    """
    if not _is_worker(config):
        return
    starts = {}
    paths = sorted({item.path for item in items}, key=lambda path: (path.parent, path.name))
    for directory, group in groupby(paths, lambda path: path.parent):
        files = list(group)
        for index, path in enumerate(files):
            starts[path] = (index + 0.5) / len(files) * _LONG.get(directory, 1.0)
    items.sort(key=lambda item: (starts[item.path], item.path))


def pytest_collection_finish() -> None:
    """Hides the modules and test items from the garbage collector.

    A full collection over them stops every thread, also the servers of a test that runs in real time.
    """
    gc.collect()
    gc.freeze()
