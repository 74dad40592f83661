"""What all tests of the simulator share."""

import gc
import logging
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """Nodes complain of what is done to them; only here."""
    logger = logging.getLogger("aspenfs")
    level = logger.level
    logger.setLevel(logging.CRITICAL)
    yield
    logger.setLevel(level)


@pytest.fixture(autouse=True)
def rare_collections() -> Iterator[None]:
    """A simulation keeps its whole history, and the garbage collector would scan it again and again."""
    thresholds = gc.get_threshold()
    gc.set_threshold(50_000)
    yield
    gc.set_threshold(*thresholds)
