"""Files, keys and secrets that are bound elsewhere, as by `docker run -v FILE:FILE`."""

import itertools
from contextlib import ExitStack

import pytest

from tests.support.mount.clients import ClientHost, add_client, open_secrets
from tests.support.mount.clusters import WAIT_S
from tests.support.mount.fleets import Fleet, exporting_cluster
from tests.support.mount.scripts import ORPHANS_S, orphans
from tests.support.sizes import cases, long_only
from tests.support.waiting import pause, wait_for

SMALL_LOG = True
_numbers = itertools.count()


@pytest.fixture(scope="module", params=cases(2, long=[1]), ids="{} members".format)
def shared_hosts(request):
    """A member, its client, and the last member."""
    with exporting_cluster(request.param) as cluster, Fleet(cluster, f"m1 c1 m{request.param}") as fleet:
        yield fleet


@pytest.fixture
def hosts(shared_hosts):
    shared_hosts.extend()
    yield shared_hosts
    assert not [log for host in shared_hosts if "Traceback" in (log := host.new_log())]
    shared_hosts.rest()


@pytest.fixture
def binds():
    with ExitStack() as stack:
        yield stack


def bind(stack, host, path):
    target = host.base / f"bound-{next(_numbers)}"
    host.sh(f"if test -d {path}; then mkdir {target}; else touch {target}; fi; mount --bind {path} {target}")
    stack.callback(host.sh, f"umount -c {target}")
    return target


def bind_and_remove(stack, hosts, before_removal=lambda: None):
    """Returns the files that member and client have bound, and that were replaced or removed since."""
    member, client, other = hosts
    changes = "sed -i s/old/new/", "rm"
    paths = {
        f"{tree}/file-{next(_numbers)}": (host, changer, change)
        for tree, host, change in itertools.product(("files", "kv"), (member, client), changes)
        for changer in (host, other)
    }
    other.sh(f"echo old | tee {' '.join(paths)}")
    bound = {path: (host, bind(stack, host, path)) for path, (host, *_) in paths.items()}
    before_removal()
    for path, (host, changer, change) in paths.items():
        changer.sh(f"{change} {path}")
        assert host.sh(f"cat {path} 2>/dev/null || true") == ("" if change == "rm" else "new\n")
    return bound


def check_readable(bound):
    """To other hosts, a rename over a key is a put."""
    for path, (host, target) in bound.items():
        expected = ("old\n", "new\n") if path.startswith("kv/") else ("old\n",)
        assert host.sh(f"cat {target} 2>&1 || true") in expected, (host, path)


def test_a_bound_file_stays_readable_without_its_name_and_is_deleted_after_the_unmount(hosts, binds):
    member, client, _ = hosts
    bound = bind_and_remove(binds, hosts)
    pause(3)  # an orphan that nothing holds is deleted by now
    check_readable(bound)
    for event in (member.restart, client.crash, member.crash, client.restart):
        event()
        open_secrets(hosts.members)
        check_readable(bound)
    binds.close()
    assert wait_for(lambda: not orphans(member), ORPHANS_S)
    assert wait_for(lambda: not member.figure("clients_open_files"), WAIT_S)


@long_only
def test_a_file_that_was_bound_before_a_restart_stays_readable_too(hosts, binds):
    member, client, _ = hosts

    def restart():
        for host in (member, client):
            host.restart()
        assert wait_for(lambda: member.figure("clients_inodes") > 8, WAIT_S)

    bound = bind_and_remove(binds, hosts, restart)
    pause(3)
    check_readable(bound)
    binds.close()
    assert wait_for(lambda: not orphans(member), ORPHANS_S)


@long_only
@pytest.mark.parametrize("shared_hosts", [3], indirect=True)
def test_a_member_catches_up_with_the_removals_of_its_pause(hosts, binds):
    member, _, other = hosts
    member.sh("echo old | tee files/cached files/bound kv/bound")
    bound = [bind(binds, member, f"{tree}/bound") for tree in ("files", "kv")]
    member.pause()
    other.sh("rm files/cached files/bound kv/bound")
    member.crash()
    member.resume()
    pause(3)
    assert [member.sh(f"cat {target}") for target in bound] == ["old\n"] * 2
    assert wait_for(lambda: orphans(other) == 1, ORPHANS_S)


@long_only
@pytest.mark.parametrize("shared_hosts", [3], indirect=True)
def test_a_client_keeps_its_bound_files_when_its_member_stops(hosts, binds):
    open_secrets(hosts.members)
    first, second, other = hosts.members
    client = ClientHost(6, hosts.network)
    binds.callback(client.close)
    client.attach(add_client(other, "all", "moving", second, first))
    bound = bind_and_remove(binds, (other, client, other))
    pause(1)  # the client pins them
    second.stop()
    pause(3)
    check_readable(bound)
    second.start()


def test_a_bound_key_or_secret_shows_each_new_value(hosts, binds):
    member, client, other = hosts
    for path, put in (
        ("kv/shown", "kv put shown {}"),
        ("secrets/secret/shown", "secrets put secret/shown value={}"),
    ):
        other.sh(f"printf first > {path}")
        bound = {host: bind(binds, host, path) for host in (member, client)}
        other.aspen(*put.format("the-second").split())
        assert [host.sh(f"cat {target}") for host, target in bound.items()] == ["the-second"] * 2
        for number, writer in enumerate(hosts):
            writer.sh(f"printf {number} > {path}")
            assert [host.sh(f"cat {target}") for host, target in bound.items()] == [str(number)] * 2
