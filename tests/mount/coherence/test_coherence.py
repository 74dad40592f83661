"""The cases of coherence on three members. Clients run them too."""

import pytest

from tests.support.mount.cases_coherence import *  # noqa: F403 – pytest collects them here

SMALL_LOG = True
pytestmark = pytest.mark.mount
