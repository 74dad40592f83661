"""The host's addresses, in a network namespace that ip(8) has set up."""

import subprocess
import sys

import pytest

SET_UP = """ip link set lo up
for address in 192.0.2.1/24 192.0.2.2/24 '198.51.100.1 peer 198.51.100.2' '2001:db8::1/64 nodad' \
    '169.254.0.1/16 scope link' fe80::1/64; do ip address add $address dev lo; done
exec "$0" -c 'from aspenfs.host.interfaces import own_addresses; print(*sorted(own_addresses()))'"""


@pytest.mark.needs("networks")
def test_all_addresses_that_other_hosts_can_use_are_found():
    command = ["unshare", "--map-root-user", "--net", "sh", "-ec", SET_UP, sys.executable]
    found = subprocess.check_output(command, text=True).split()
    assert found == ["192.0.2.1", "192.0.2.2", "198.51.100.1", "2001:db8::1"]
