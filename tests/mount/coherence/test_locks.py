"""The cases of file locks on three members. Clients run them too."""

import pytest

from tests.support.mount.cases_locks import *  # noqa: F403 – pytest collects them here

pytestmark = [pytest.mark.mount, pytest.mark.timeout(300)]
SMALL_LOG = True
