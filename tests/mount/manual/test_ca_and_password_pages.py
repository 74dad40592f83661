"""The blocks of the pages on replacing a CA and rotating a password, with Debian's nginx and postgresql.

`tools/stress rotation` goes through the whole pages, with the waits for renewals.
"""

import shutil

import pytest

from tests.support.machine import leave_out_for
from tools.harness.dispatch import CLEANUP
from tools.stress_runs import rotation

pytestmark = pytest.mark.mount
SMALL_LOG = True


@pytest.fixture(scope="module")
def site():
    if not (postgres := rotation.postgres_programs()):
        leave_out_for("postgres (Debian's package postgresql)")
    if not shutil.which(rotation.NGINX_PROGRAM):
        leave_out_for("nginx (Debian's package nginx-light)")
    with CLEANUP:
        site = rotation.Site(postgres, lifetime_s=3600)
        site.set_up()
        yield site


def test_the_clients_reach_nginx_of_root_and_postgresql_of_its_own_user(site):
    site.wait("the first connections", rotation.Clients(site).all_connect)


def test_a_password_that_leaks_at_once_is_replaced(site):
    rotation.Passwords(site).leak()


def test_the_checks_fail_while_the_old_authority_is_the_default(site):
    authorities = rotation.Authorities(site, rotation.Clients(site))
    create_root, _, check_root, _ = rotation.blocks(rotation.CA_PAGE, "Replace a root")
    authorities.sh(create_root + authorities.create)
    code, output = site.attempt(site.web, authorities.check)
    assert (code, "do step 2" in output) == (1, True)

    authorities.sh(authorities.switch)
    code, output = site.attempt(site.web, authorities.check)
    assert (code, "www.example.com" in output) == (1, True)
    code, output = site.attempt(site.web, check_root)
    assert (code, "verification failed" in output) == (2, True), "the old root has signed it"
