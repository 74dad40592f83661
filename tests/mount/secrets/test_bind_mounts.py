"""The manual's ways to give a unit or container a secret's file work beside another user who reads it."""

import subprocess
from contextlib import closing, contextmanager

import pytest

from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.networks import ProxyNetwork

pytestmark = [pytest.mark.mount, pytest.mark.needs("mounts")]
SMALL_LOG = True
SERVICE = 65534
AS_SERVICE = f"setpriv --reuid={SERVICE} --regid={SERVICE} --clear-groups"
FIELD = "secrets/secret/app/db.d/password"
ROUNDS = 20


@pytest.fixture(scope="module")
def member():
    with Cluster(1, network=ProxyNetwork(1)) as cluster:
        open_secrets(cluster.start())
        cluster[1].aspen("secrets", "put", "secret/app/db", "user=app", "password=hunter2")
        cluster[1].aspen("secrets", "allow", str(SERVICE), "secret/app/")
        yield cluster[1]


@contextmanager
def busy_reader(host):
    loop = f'echo; while [ "$(cat {host.mountpoint / FIELD})" = hunter2 ]; do :; done'
    with subprocess.Popen([*AS_SERVICE.split(), "sh", "-c", loop], stdout=subprocess.PIPE, cwd="/") as reader:
        try:
            reader.stdout.readline()
            yield
            assert reader.poll() is None
        finally:
            reader.kill()


def test_a_unit_reads_the_file_itself_or_as_a_credential(member):
    """For `LoadCredential=`, systemd reads the file as root."""
    with busy_reader(member):
        printed = member.sh(f"for _ in $(seq {ROUNDS}); do cat {FIELD}; {AS_SERVICE} cat {FIELD}; done")
    assert printed == "hunter2" * 2 * ROUNDS


@pytest.mark.parametrize(("source", "inside"), [(FIELD, ""), ("secrets/secret/app", "/db.d/password")])
def test_a_container_binds_it_from_a_client_mount(member, source, inside):
    """As runc and systemd do, root first opens the source. Another user reads it before root mounts it."""
    line = make_export(member, f"app{len(inside)}", "secrets/secret/app:ro")
    with closing(ClientHost(1, member.network, f"uid={SERVICE},gid={SERVICE}")) as client:
        client.attach(line)
        target = client.base / "target"
        target.mkdir() if inside else target.touch()
        script = f"""for _ in $(seq {ROUNDS}); do
            exec 3< {source}
            {AS_SERVICE} cat {FIELD}
            mount --no-canonicalize --bind /proc/self/fd/3 {target}
            {AS_SERVICE} cat {target}{inside}
            umount --no-canonicalize --lazy {target}
        done"""
        with busy_reader(client), busy_reader(member):
            command = ["unshare", "--mount", "bash", "-ec", f"cd {client.mountpoint}; {script}"]
            assert subprocess.check_output(command, text=True) == "hunter2" * 2 * ROUNDS
