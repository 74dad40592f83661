"""Each condition is caused on one member, seen from another, and ended by its printed remedy."""

import json
import os
import re
import shlex
import shutil
import string
import subprocess
from contextlib import closing, contextmanager, suppress
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest

from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.limits import MIB
from tests.support.mount.clients import ClientHost, add_client, make_export
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork, free_port
from tests.support.mount.smart_http import Server
from tests.support.mount.storing import assert_reads, wait_moved, write
from tests.support.object_store.servers import Rclone
from tests.support.waiting import DEADLINE_S, wait_for

SMALL_LOG = True
pytestmark = pytest.mark.needs("mounts")
ALLOWED = '[[exec]]\nprogram = "/usr/bin/test"\nany_arguments = true\nuser = "root"'
PRIVATE = "payroll"  # in the name of each subject


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The faults happen on `there`, and are observed from `here`."""
    with (
        mounted(tmp_path_factory.mktemp("site") / "disk", "-t", "tmpfs", "-o", "size=800M,mode=755") as disk,
        Rclone() as store,
        Cluster(2, network=ProxyNetwork(3)) as cluster,
    ):
        here, there = cluster
        there.state = disk / "state"
        there.environment["ASPEN_STATE_DIR"] = str(there.state)
        web, their_web = Server(here), Server(there)
        for node, server in (here, web), (there, their_web):
            node.extra.update(store.environment)
            (hooks := node.base / "hooks.toml").write_text(ALLOWED)
            hooks.chmod(0o600)
            node.options = f"allow_other,hooks={hooks},cache_bytes=16M,{server.options}"
        metrics, etcd = (f"127.0.0.1:{free_port()}" for _ in range(2))
        there.options += f",metrics={metrics},etcd={etcd},headroom=0"  # which has tests of its own
        here.init("--chunks", "s3://chunks/demo")
        there.join(cluster.ticket())
        cluster.wait_healthy()
        key = web.init_secrets().encode()
        there.catch_up()
        there.aspen("secrets", "unseal", stdin=key)
        here.call("topic.create", topic="alarms")
        here.call("hook.put", name="alarms", text='events = ["condition.*"]\ntopic.name = "alarms"')
        reader = web.token("ann", 'path "*" { capabilities = ["read"] }')
        stranger = web.token("bob", 'path "other" { capabilities = ["read"] }')
        yield SimpleNamespace(**locals())


def listed(node, name):
    return [one for one in node.call("status")["conditions"] if one["name"] == name]


def page(server, path, token=""):
    with closing(server.connect()) as connection:
        headers = {}
        if token:
            form = {"Content-Type": "application/x-www-form-urlencoded", "Sec-Fetch-Site": "same-origin"}
            connection.request("POST", "/sign-in", urlencode({"token": token}), form)
            (answer := connection.getresponse()).read()
            headers["Cookie"] = answer.headers["Set-Cookie"].partition(";")[0]
        connection.request("GET", path, headers=headers)
        return connection.getresponse().read().decode()


def events(site, name):
    lines = site.here.aspen("topic", "consume", "alarms").splitlines()
    return [one for one in map(json.loads, lines) if one["subject"] == f"cluster/conditions/{name}"]


def schedule(site, directory):
    key = str(X25519Identity(bytes(range(32))).recipient)
    return site.there.aspen("backup", "schedule", str(directory), "--no-timer", "--encrypt-to", key)


@contextmanager
def mounted(directory, *arguments):
    directory.mkdir()
    subprocess.run(["mount", *arguments, "none", directory], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", "-l", directory], check=True)


@pytest.fixture
def volume(tmp_path):
    """A directory that is in no container's layer, wherever the tests run."""
    with mounted(tmp_path / PRIVATE, "-t", "tmpfs") as directory:
        yield directory


def fill(disk, *, left_bytes):
    with open(disk / "filler", "ab") as file, suppress(OSError):
        while (more := shutil.disk_usage(disk).free - left_bytes) > 0:  # the member writes meanwhile
            os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), min(more, MIB))


def probes(site, address):
    curl = "curl", "-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"
    return [int(site.there.run(*curl, f"{address}/{path}").stdout) for path in ("readyz", "health")]


def test_a_muted_warning_stays_listed_and_keeps_its_gauges_on_every_member(site):
    site.cluster.extend()
    here = site.here
    site.there.aspen("mute", "two_voters", "--for", "1h", "--reason", "a third host is ordered")
    assert b"a third host is ordered" in here.aspen("mute")
    assert b"aspen unmute two_voters" in here.aspen("config", "--json")
    assert b"mute.set" in site.there.aspen("audit", "search", "--json")
    text = here.aspen("status").decode()
    assert re.search(r"1 muted warning\n.*  - the cluster has two voters.*\[muted\]", text, re.DOTALL), text
    assert ">muted<" in page(site.web, "/cluster", site.stranger)
    metrics = here.sh("cat cluster/metrics")
    for family in "aspen_condition", "aspen_condition_muted":
        assert f'{family}{{name="two_voters",member="",severity="warning"}} 1' in metrics
    assert "\naspen_warnings 0" not in metrics
    assert "only warnings" in here.refused("mute", "disk_full")

    here.aspen("unmute", "two_voters")
    assert b"  * the cluster has two voters" in here.aspen("status")


# Each case causes its condition and yields. It gets the commands of the advice, applies it, and yields again.


def sealed(site, volume):
    assert "is sealed" not in page(site.their_web, "/sign-in")
    site.there.aspen("secrets", "seal")
    commands = yield
    assert "is sealed" in page(site.their_web, "/sign-in")
    assert wait_for(lambda: events(site, "secrets_sealed"), DEADLINE_S)
    shown = listed(site.here, "secrets_sealed")
    site.there.aspen(*commands[0], stdin=site.key)
    yield
    assert wait_for(lambda: events(site, "secrets_sealed")[-1]["type"] == "condition.clear", DEADLINE_S)
    raised, cleared = events(site, "secrets_sealed")[-2:]
    assert (raised["type"], raised["data"]["member"]) == ("condition.raise", "n2")
    assert (cleared["data"], cleared["data"]["cause"]) == (raised["data"], shown[0]["cause"])


def quota_is_full(site, volume):
    site.there.sh(f"mkdir files/{PRIVATE}-'$(a b)'; aspen quota set files/{PRIVATE}-'$(a b)' --bytes 1000")
    site.there.sh(f"head -c 950 /dev/zero > files/{PRIVATE}-'$(a b)'/data")
    assert wait_for(lambda: PRIVATE in str(listed(site.here, "quota_full")), DEADLINE_S)
    commands = yield
    site.there.aspen(*commands[0][:-1], "2000")
    yield


def job_never_succeeds(site, volume):
    site.there.call("topic.create", topic=PRIVATE)
    site.there.call("topic.create_group", topic=PRIVATE, group="g", max_deliveries=1)
    site.there.aspen("topic", "publish", PRIVATE, "broken")
    site.there.aspen("topic", "consume", PRIVATE, "--group", "g", "--exec", "false", check=False)
    commands = yield
    site.there.aspen(*commands[-1])
    yield


def mirror_is_gone(site, volume):
    site.there.run("git", "init", "--bare", f"{volume}/copy")
    site.there.aspen("forge", "mirror", PRIVATE, f"{volume}/copy", "--yes")
    site.there.aspen("forge", "set", PRIVATE, "--reader", "*")  # the stranger has no policy for it
    (volume / "copy").rename(volume / "gone")
    site.there.refused("forge", "mirror", PRIVATE)
    commands = yield
    (volume / "gone").rename(volume / "copy")
    site.there.aspen(*commands[0])
    yield


def receiver_refuses(site, volume):
    retry = 'retry = { attempts = 100, delay = "1s", max_delay = "2s" }'
    handler = f'exec.command = ["/usr/bin/test", "-e", "{volume}/fixed"]'
    site.there.call("hook.put", name=PRIVATE, text=f'events = ["kv.*"]\n{handler}\n{retry}')
    site.there.sh("echo 1 >kv/a")
    commands = yield
    assert b"exit" in site.there.aspen(*commands[0])
    (volume / "fixed").touch()
    yield


def backup_is_deleted(site, volume, remedy=0):
    schedule(site, volume)
    assert site.here.figure("backup_last_timestamp_seconds")
    next(volume.iterdir()).unlink()
    site.there.aspen("backup", "schedule")  # the daemon would look within 30 s
    commands = yield
    assert wait_for(lambda: not site.here.figure("backup_last_timestamp_seconds"), DEADLINE_S)
    site.there.aspen(*commands[remedy])
    yield
    assert len([*volume.iterdir()]) == 1 - remedy
    assert wait_for(lambda: site.here.figure("backup_last_timestamp_seconds"), DEADLINE_S)
    site.there.aspen("backup", "schedule", "--off")


def backup_is_moved(site, volume):
    return backup_is_deleted(site, volume, remedy=1)


def backup_in_a_layer(site, volume):
    layers = {name: volume / name for name in ("lowerdir", "upperdir", "workdir")}
    for layer in layers.values():
        layer.mkdir()
    options = ",".join(f"{name}={layer}" for name, layer in layers.items())
    with mounted(volume / "root", "-t", "overlay", "-o", options) as root:
        assert b"container" in schedule(site, root / "backups")
        commands = yield
        site.there.aspen(*(word.replace("DIR", str(volume)) for word in commands[0]))
        yield
    site.there.aspen("backup", "schedule", "--off")


def certificate_is_garbled(site, volume):
    file = site.there.base / "tls.crt"
    good = file.read_bytes()
    file.write_text("garbled")
    yield
    assert re.search(rb"certificate_files .* cannot be read", site.there.aspen("status", "--verbose"))
    file.write_bytes(good)
    yield


def file_is_covered(site, volume):
    there = site.there
    there.stop()
    (there.mountpoint / PRIVATE).touch()
    assert PRIVATE in there.start().said
    there.aspen("secrets", "unseal", stdin=site.key)
    yield
    advice = listed(site.here, "files_covered")[0]["advice"]
    there.stop()
    there.run("sh", "-c", advice.split("`")[1])
    there.start().aspen("secrets", "unseal", stdin=site.key)
    assert not listed(there, "files_covered")
    yield
    assert (there.mountpoint.with_suffix(".covered") / PRIVATE).exists()


def disk_is_nearly_full(site, volume):
    fill(site.disk, left_bytes=37 * MIB)  # under 5%, but enough for the audit trail
    yield
    assert probes(site, site.metrics) == [200, 200]
    assert [node.sh("cat cluster/health") for node in site.cluster] == ["ok\n", "ok\n"]
    fill(site.disk, left_bytes=3 * MIB // 2)
    assert wait_for(lambda: probes(site, site.metrics) == [503, 503], DEADLINE_S), "files no longer fit"
    site.there.call("topic.create", topic="fits")
    assert probes(site, site.etcd) == [200, 200]
    (site.disk / "filler").unlink()
    yield


def client_cannot_write(site, volume):
    """Only the client reports its own condition. The members report the cause."""

    def is_full():
        site.here.sh("head -c 200k /dev/urandom >kv/traffic")
        was_released = site.there.has_released_reserve()
        fill(site.disk, left_bytes=0)  # also the space of the reserve, with which the member would recover
        return was_released and site.there.has_released_reserve()

    make_export(site.here)
    with closing(ClientHost(3, site.cluster.network)) as client:
        client.attach(add_client(site.here, "all", "pinned", site.there))
        assert wait_for(is_full, DEADLINE_S)
        yield
        shown = rb"healthy\n  \d+ warning.*\(client_cannot_write on pinned"
        assert wait_for(lambda: re.match(shown, client.aspen("status", check=False), re.DOTALL), DEADLINE_S)
        assert wait_for(lambda: probes(site, site.etcd) == [503, 503], DEADLINE_S)
        (site.disk / "filler").unlink()
        yield
        assert wait_for(lambda: not listed(client, "client_cannot_write"), DEADLINE_S)
        client.sh("echo 1 | dd of=files/again conv=fsync")
    site.cluster.wait_healthy()


def objects_are_deleted(site, volume):
    write(site.there, "large", 40 * MIB)
    wait_moved(site.there)
    objects = [one for one in (site.store.directory / "data").rglob("*") if one.stat().st_size > MIB // 2]
    site.store.stop()
    for one in objects:
        shutil.move(one, volume)
    site.store.start()
    assert "Input/output" in site.there.sh(
        "LC_ALL=C dd if=files/large of=/dev/null iflag=direct bs=1M 2>&1 || :"
    )
    site.there.aspen("restart")  # which must not forget it
    commands = yield
    assert b"/large" in site.there.aspen(*commands[0], "--quick", check=False)
    site.store.stop()
    for one in objects:
        shutil.move(volume / one.name, one)
    site.store.start()
    yield
    assert_reads(site.there, "large", 40 * MIB)


@pytest.mark.parametrize(
    ("case", "name", "member", "severity", "detail"),
    [
        (sealed, "secrets_sealed", "n2", "warning", None),
        (quota_is_full, "quota_full", None, "warning", "has used 95%"),
        (job_never_succeeds, "topic_dead_letters", None, "warning", f"{PRIVATE}/g"),
        (mirror_is_gone, "mirror_failing", "n2", "warning", f"mirror of {PRIVATE}"),
        (receiver_refuses, "hook_failing", None, "warning", f"failing: {PRIVATE}"),
        (backup_is_deleted, "backup_missing", "n2", "warning", f"/{PRIVATE}"),
        (backup_is_moved, "backup_missing", "n2", "warning", f"/{PRIVATE}"),
        (backup_in_a_layer, "backup_in_container", "n2", "warning", f"/{PRIVATE}"),
        (certificate_is_garbled, "task_failing", "n2", "warning", "tls.crt"),
        (file_is_covered, "files_covered", "n2", "warning", "mnt is not empty"),
        (disk_is_nearly_full, "disk_nearly_full", "n2", "problem", None),
        (client_cannot_write, "disk_full", "n2", "problem", None),
        (objects_are_deleted, "objects_lost", "n2", "problem", None),
    ],
)
def test_another_member_reports_a_condition_until_its_remedy(
    site, volume, case, name, member, severity, detail
):
    site.cluster.extend()
    (site.disk / "filler").unlink(missing_ok=True)  # of a case that has failed, and must not fail this one
    here = site.here
    assert wait_for(lambda: not listed(here, name), DEADLINE_S)
    with closing(case(site, volume)) as steps:
        next(steps)
        assert wait_for(lambda: listed(here, name), DEADLINE_S), site.there.call("status")["conditions"]
        (found,) = listed(here, name)
        assert (found["member"], found["severity"]) == (member, severity)
        assert wait_for(lambda: listed(here, name) == listed(site.there, name), DEADLINE_S)

        text = here.aspen("status", check=False).decode()
        assert re.match(r"healthy\n  \d+ warning" if severity == "warning" else "not healthy\n", text), text
        assert found["advice"].lstrip(string.digits) in text  # the free space varies
        assert f"({name} on {member or 'the cluster'}, since 20" in text
        files = here.sh("setpriv --reuid=65534 --regid=65534 --clear-groups cat cluster/*")
        assert re.search(rf"^{name} +{member or '-'} +{severity} ", files, re.MULTILINE)
        assert f'aspen_condition{{name="{name}",member="{member or ""}",severity="{severity}"}} 1' in files
        assert name in (for_stranger := page(site.web, "/cluster", site.stranger))
        if detail:
            assert detail in page(site.web, "/cluster", site.reader)
            assert detail not in files + for_stranger

        steps.send([shlex.split(command) for command in re.findall("`aspen (.*?)`", found["advice"])])
        assert wait_for(lambda: not listed(here, name), DEADLINE_S)
        next(steps, None)
