"""Members that serve HTTP, and hosts without a mount that log in there by an AppRole."""

import os
import signal
import subprocess
from contextlib import contextmanager, suppress

from aspenfs.features.setup.web.portable import build_archive
from tests.support.mount.clients import open_secrets
from tests.support.mount.networks import free_port
from tests.support.portable.laptop import SIMULATION, Laptop
from tests.support.waiting import DEADLINE_S

POLICY = b'path "topics/*" { capabilities = ["update"] }'


class WorkerSite:
    """Starts a cluster on loopback, with unsealed secrets."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.urls = {node.number: f"http://127.0.0.1:{free_port()}" for node in cluster}
        for node in cluster:
            node.options = f"http={self.urls[node.number].removeprefix('http://')}"
        open_secrets(cluster.start())
        self._archive = cluster[1].base / "aspen.pyz"
        self._archive.write_bytes(build_archive())
        cluster[1].aspen("secrets", "policy", "put", "jobs", "-", stdin=POLICY)
        self.aspen("secrets write sys/auth/approle type=approle")

    def aspen(self, line):
        """Runs a command on a living member. No word of `line` has a space."""
        return self.cluster.living[0].aspen(*line.split()).decode()

    def host(self, home, role_fields="", *, member=1, proof="--proof-file secret-id"):
        """Returns a host with the portable `aspen`, logged in by a role that has the name of `home`."""
        role = f"auth/approle/role/{home.name}"
        self.aspen(f"secrets write {role} token_policies=jobs {role_fields}")
        role_id = self.aspen(f"secrets read {role}/role-id --field role_id").strip()
        host = WorkerHost(home, self._archive)
        (home / "secret-id").write_text(self.aspen(f"secrets write {role}/secret-id --field secret_id"))
        host.says(f"aspen login {self.urls[member]} --method approle --role {role_id} {proof}")
        return host


class WorkerHost(Laptop):
    def __init__(self, home, archive):
        super().__init__(home)
        self.says(f"python3 -m zipfile -e {archive} unpacked")
        self.launcher.parent.mkdir(parents=True)
        self.launcher.write_text(f'#!/bin/sh\nexec python3 -I {home}/unpacked "$@"\n')
        self.launcher.chmod(0o755)

    def begin_with(self, source):
        """Makes `aspen`, and the Python children that it starts, run this code first."""
        (self.home / "unpacked/aspenfs/__init__.py").write_text(source)

    def simulate_macos(self):
        self.begin_with(f"import sys\nsys.path.append({SIMULATION!r})\nimport as_on_macos\n")

    def read(self, name):
        path = self.home / name
        return path.read_text() if path.exists() else ""

    @contextmanager
    def running(self, line, stdin=None):
        """Runs a command in the background. Its standard error goes to the file `log`."""
        command = ["/bin/sh", "-c", f"exec {line} 2>>log"]
        with subprocess.Popen(
            command, stdin=stdin, env=self.environment, cwd=self.home, start_new_session=True
        ) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)
                process.wait(DEADLINE_S)
