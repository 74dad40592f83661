"""Settings of the whole run: Hypothesis, and the isolation of parallel workers."""

import ctypes
import gc
import random
import signal
import subprocess
import sys
from collections.abc import Generator
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import pytest

from tests.support.host_isolation import isolate_from_host
from tests.support.machine import lacking
from tests.support.object_store.isolation import isolate_from_aws
from tests.support.sizes import sized

_CLONE_NEWNS: Final = 0x20000

pytest_plugins = ["tests.support.machine", "tests.support.programs", "tests.support.tiers"]


@cache
def _configure_hypothesis() -> None:
    """Registers the profiles, once a run needs Hypothesis: importing it takes longer than most test files.

    They have no limits of time, which would measure the load of the machine. The same code gets the same
    examples, unless `--hypothesis-profile explore` asks for new ones.
    """
    from hypothesis import HealthCheck, settings
    from hypothesis.internal.conjecture import providers

    # It would parse every module of ours for constants to try. That takes longer than the property tests,
    # and each new constant would change their examples.
    providers.is_local_module_file = lambda _: False
    settings.register_profile(
        "explore",
        max_examples=sized(40, long=100),
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],
        derandomize=False,
    )
    settings.register_profile("aspenfs", settings.get_profile("explore"), derandomize=True)
    settings.load_profile("aspenfs")


def _is_worker(config: pytest.Config) -> bool:
    return hasattr(config, "workerinput")


def _require_libraries() -> None:
    missing = [
        name for name in ("trio", "pyfuse3", "hypothesis", "hvac", "pytest_timeout") if not find_spec(name)
    ]
    if missing:
        raise pytest.UsageError(
            f"this Python lacks {', '.join(missing)}: run tools/test, which installs what the tests need, "
            "and takes pytest's arguments"
        )


def pytest_configure(config: pytest.Config) -> None:
    _require_libraries()
    isolate_from_host(config)
    isolate_from_aws()
    gc.set_threshold(20_000)  # by default, every 700th new object starts a collection
    if any(value for name, value in vars(config.option).items() if name.startswith("hypothesis_")):
        _configure_hypothesis()
    # A shell starts a background job with SIGINT ignored, and the commands under test would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Some tests make a mount namespace. It would hold a copy of every mount of the other workers, and keep
    # their daemons from ending at umount. Without the privilege for this call, no such test runs either.
    if _is_worker(config) and "mounts" not in lacking() and ctypes.CDLL(None).unshare(_CLONE_NEWNS) == 0:
        from tests.support.mount.networks import without_mounts

        subprocess.run(["mount", "--make-rprivate", "/"], check=True)
        subprocess.run(["sh", "-c", without_mounts()], check=False)  # one may have gone meanwhile


def pytest_pycollect_makemodule(module_path: Path) -> None:
    """Loads the profile before a property test is imported, since its decorators copy the settings."""
    if b"hypothesis" in module_path.read_bytes():
        _configure_hypothesis()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Lets each worker import the files in an order of its own, so that it finds most of them compiled."""
    report = yield
    if _is_worker(collector.config) and isinstance(collector, pytest.Directory):
        random.Random(collector.config.workerinput["workerid"]).shuffle(report.result)
    return report


def pytest_collection_finish(session: pytest.Session) -> None:
    """Hides the modules and test items from the garbage collector.

    A full collection over them stops every thread, also the servers of a test that runs in real time.
    """
    gc.collect()
    gc.freeze()
    plugin = session.config.pluginmanager.get_plugin("hypothesispytest")
    if plugin and "hypothesis" not in sys.modules:  # it would import Hypothesis for an empty summary
        session.config.pluginmanager.unregister(plugin)
