"""The cases of cached paths on three members. Clients run them too."""

import pytest

from tests.support.mount.cases_paths import *  # noqa: F403 – pytest collects them here

pytestmark = pytest.mark.mount
SMALL_LOG = True
MODE = "mixed"
