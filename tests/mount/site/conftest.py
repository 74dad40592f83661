"""The fixture `team`, whose mount the tests of one file share, and its `provider`."""

import pytest

from tests.mount.site.single_sign_on import providing
from tests.mount.site.team import Team, customized
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port


@pytest.fixture(scope="module")
def shared_team(request):
    address = f"127.0.0.1:{free_port()}"
    options = f"http={address}"
    if getattr(request.module, "HAS_EXPORTS", False):  # an export would otherwise take the one default port
        options += f",listen=127.0.0.1:{free_port()}"
    mount = Mount(options, deadline_s=230)
    try:
        with customized(mount, getattr(request.module, "SITECUSTOMIZE", None)):
            mount.start()
        yield Team(mount, f"http://{address}")
    finally:
        mount.close()


@pytest.fixture(scope="module")
def provider(shared_team):
    with providing(shared_team) as started:
        yield started


@pytest.fixture
def team(shared_team):
    shared_team.mount.extend()
    yield shared_team
    shared_team.mount.rest()
    shared_team.mount.assert_healthy()
