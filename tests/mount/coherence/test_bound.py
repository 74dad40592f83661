"""Files, keys and secrets that are bound elsewhere, as by `docker run -v FILE:FILE`."""

import itertools
import json
import re
from contextlib import ExitStack

import pytest

from tests.support.mount.clients import ClientHost, add_client, open_secrets
from tests.support.mount.fleets import Fleet, exporting_cluster
from tests.support.mount.forking.confinement import CALLERS
from tests.support.mount.mounting import IS_UML
from tests.support.mount.scripts import ORPHANS_S, orphans
from tests.support.sizes import cases, long_only, sized
from tests.support.waiting import DEADLINE_S, pause, wait_for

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
    assert wait_for(lambda: not member.figure("clients_open_files"), DEADLINE_S)


@long_only
def test_a_file_that_was_bound_before_a_restart_stays_readable_too(hosts, binds):
    member, client, _ = hosts

    def restart():
        for host in (member, client):
            host.restart()
        assert wait_for(lambda: member.figure("clients_inodes") > 8, DEADLINE_S)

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


SYNC = "sync" if CALLERS else ":"  # other hosts see an unknown caller's value only after it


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
            writer.sh(f"printf {number} > {path}; {SYNC} {path}")
            assert [host.sh(f"cat {target}") for host, target in bound.items()] == [str(number)] * 2


# --- secrets that root has bound, and other users ---

ANN, BOB, EVE = 1234, 1235, 1236


def as_user(uid):
    return f"setpriv --reuid {uid} --regid {uid} --clear-groups"


def run(host, uid, script):
    return host.sh(f"{as_user(uid)} sh -c '{script}' 2>&1 || true")


@pytest.fixture
def app(hosts):
    """A directory of secrets. Ann may write all of it, Bob may read `db`, and Eve nothing."""
    member, path = hosts[1], f"secret/app-{next(_numbers)}"
    for name in ("db", "other"):
        member.aspen("secrets", "put", f"{path}/{name}", "value=hunter2")
    member.aspen("secrets", "allow", str(ANN), f"{path}/", "--write")
    member.aspen("secrets", "allow", str(BOB), f"{path}/db")
    return f"secrets/{path}"


def test_each_user_has_its_own_rights_to_a_secret_that_root_has_bound(hosts, binds, app):
    member, client, other = hosts
    file, directory = (bind(binds, member, path) for path in (f"{app}/db", app))
    assert member.sh(f"ls {directory}; ls {directory}").split() == ["db", "other"] * 2  # the kernel keeps it
    seen = run(member, ANN, f"cat {file}; stat -c ,%u:%a {file} {directory}/db")
    assert seen == f"hunter2,{ANN}:600\n,{ANN}:600\n"
    assert member.sh(f"stat -c %u:%a {app}/db") == "0:600\n"
    make = "echo >" if CALLERS else "touch"  # an unknown caller's empty secret is dropped
    script = f"printf longer-one > {file}; {SYNC} {file}; cd {directory}; {make} new; ls"
    assert run(member, ANN, script).split() == [*("db", "new", "other")]
    assert other.sh(f"cat {app}/db") == "longer-one"
    member.restart()
    assert run(member, BOB, f"cat {file} {directory}/db") == "longer-one" * 2
    for uid, script in [
        *((BOB, one) for one in (f"echo > {file}", f"ls {directory}", f"cat {directory}/other")),
        *((BOB, one) for one in (f"rm -f {directory}/db", f"touch {directory}/more")),
        *((EVE, one) for one in (f"cat {file}", f"ls {directory}", f"cat {directory}/db")),
    ]:
        member.sh(f"ls {directory}")
        assert re.search("Permission denied|No such file", run(member, uid, script)), (uid, script)
    assert member.sh(f"{as_user(EVE)} sh -c 'stat -c %s - ; cat' < {app}/db") == "10\nlonger-one"
    trail = member.aspen("audit", "tail", "-n", "1000", "--path", f"{app.removeprefix('secrets/')}/db")
    results = {(one.get("uid"), one["result"]) for one in map(json.loads, trail.splitlines())}
    assert {(ANN, "ok"), (BOB, "ok"), (EVE, "AccessDenied")} <= results
    # The users of a client have no policies, and its secrets belong to the one who has mounted it.
    assert "Permission denied" in run(client, ANN, f"cat {bind(binds, client, f'{app}/db')}")


def test_a_bound_directory_is_listed_only_for_those_who_may_list_it_while_others_do(hosts, binds, app):
    member = hosts[1]
    directory = bind(binds, member, app)
    listing = f"for i in $(seq 40); do ls {directory} 2>&1; done"
    script = " & ".join(
        f"{as_user(uid)} sh -c '{listing}' > {member.base}/{uid}" for uid in (0, ANN, BOB, EVE)
    )
    member.sh(f"{script} || true; wait")
    seen = {uid: (member.base / str(uid)).read_text() for uid in (0, ANN, BOB, EVE)}
    assert [text.count("other") for text in seen.values()] == [40, 40, 0, 0]


def test_users_who_read_one_bound_secret_at_once_are_never_refused(hosts, binds, app):
    member = hosts[1]
    file, directory = (bind(binds, member, path) for path in (f"{app}/db", app))
    program = "import os, sys\nfor path in sys.argv[1:] * 40: os.stat(path); open(path).read()"
    readers = [(0, f"{file} {app}/db"), *((uid, f"{file} {directory}/db") for uid in (ANN, BOB))]
    commands = [
        f"({as_user(uid)} /usr/bin/python3 -c '{program}' {paths} 2>&1 || true)" for uid, paths in readers
    ]
    for _ in range(sized(1, long=10)):
        assert member.sh(f"{' & '.join(commands)}; wait") == ""
        pause(1.1)  # they are newcomers again


@pytest.mark.parametrize(("name", "below"), [("db", ""), ("", "/db")])
def test_a_first_call_passes_although_the_only_request_of_another_user_overtakes_it(
    hosts, binds, app, name, below
):
    member = hosts[1]
    bound, out = bind(binds, member, f"{app}/{name}"), member.base / "first-call"
    place = "stack" if IS_UML else "wchan"
    script = f"""
        queued() {{ until grep -qs request_wait_answer /proc/$!/{place}; do sleep 0.01; done; }}
        cd /; trap 'kill -CONT {member.pid}' EXIT; kill -STOP {member.pid}
        stat --cached=never {bound} > /dev/null & queued
        {as_user(ANN)} cat {bound}{below} > {out} 2>&1 & queued
        kill -CONT {member.pid}; wait; cat {out}"""
    assert member.sh(script) == "hunter2"
