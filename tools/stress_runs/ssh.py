"""A real sshd on loopback judges the SSH engine's certificates, for users and for its host key.

They are made as files of a mount, by `vault write` and by `vault ssh`. It needs root, FUSE, openssh-server,
and `vault` or `micromamba` on the PATH.
"""

import argparse
import socket
import subprocess
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tools.stress_runs.vault_comparison import servers

SSHD: Final = Path("/usr/sbin/sshd")
SERVER: Final = """
ListenAddress 127.0.0.1:{port}
HostKey {home}/host
HostCertificate {home}/host-cert.pub
TrustedUserCAKeys {files}/ca.pub
AuthorizedKeysFile none
AuthenticationMethods publickey
PidFile none
"""
CLIENT: Final = """
Port {port}
HostKeyAlias node.example.com
UserKnownHostsFile {home}/known_hosts
GlobalKnownHostsFile none
StrictHostKeyChecking yes
IdentitiesOnly yes
BatchMode yes
"""
SET_UP: Final = """
ssh-keygen -qt ed25519 -N '' -f host; ssh-keygen -qt ed25519 -N '' -f id
vault write -f ssh/config/ca
echo "@cert-authority * $(cat $FILES/ca.pub)" > known_hosts
vault write ssh/roles/hosts key_type=ca allow_host_certificates=true allowed_domains=example.com \
    allow_subdomains=true
vault write ssh/roles/dev key_type=ca allow_user_certificates=true allowed_users=root,ann default_user=root \
    allowed_extensions='*' algorithm_signer=rsa-sha2-256 ttl=10m
echo '{"key_type": "ca", "allow_user_certificates": true, "allowed_users": "root",
    "default_critical_options": {"force-command": "echo forced"}}' | vault write ssh/roles/forced -
cp host.pub $FILES/roles/hosts/sign/node.example.com.pub
cp $FILES/roles/hosts/sign/node.example.com-cert.pub host-cert.pub
"""
_SSH: Final = "ssh -F config root@127.0.0.1"
_SIGN: Final = "vault write -field=signed_key ssh/sign/dev public_key=@id.pub"
# Commands, each with a part of its output.
STEPS: Final = (
    (f"{_SSH} -i id true", "Permission denied"),
    ("vault ssh -mode=ca -role=dev -public-key-path=id.pub -private-key-path=id -- "
     "-F config root@127.0.0.1 id", "uid=0"),
    (f"{_SIGN} > id-cert.pub; {_SSH} -i id id", "uid=0"),
    (f"{_SSH} -i id -o HostKeyAlias=other.example.com id", "name is not a listed principal"),
    (f"{_SIGN} valid_principals=ann > id-cert.pub; {_SSH} -i id id", "Permission denied"),
    (f"{_SIGN} valid_principals=bin", "bin is not a valid value"),
    (f"{_SIGN} ttl=1s > id-cert.pub; sleep 2; {_SSH} -i id id", "Permission denied"),
    (f"mkdir $FILES/roles/dev/root; {_SSH} -i $FILES/roles/dev/root/id id", "uid=0"),
    (f"mkdir $FILES/roles/forced/root; {_SSH} -i $FILES/roles/forced/root/id id", "forced\n"),
    ("vault write ssh/roles/old key_type=otp default_user=root", "one-time passwords are not supported"),
)  # fmt: skip


def add_arguments(parser: argparse.ArgumentParser) -> None:
    pass


def run(arguments: argparse.Namespace) -> int:
    if not SSHD.exists():
        raise SystemExit(f"there is no {SSHD}; install openssh-server")
    Path("/run/sshd").mkdir(exist_ok=True)
    vault, server, port, count = Path(servers.find_vault()), servers.Server(free_port()), free_port(), 0
    mount = Mount(f"http=127.0.0.1:{server.port},listen=127.0.0.1:{free_port()}", deadline_s=600)
    with closing(mount), tempfile.TemporaryDirectory(prefix="aspen-ssh-") as name:
        mount.start()
        home, files = Path(name), mount.mountpoint / "secrets/ssh"
        environment = server.environment(home) | {"VAULT_TOKEN": server.open(), "FILES": str(files)}
        environment["PATH"] += f":{vault.parent}"

        def shell(script: str) -> subprocess.CompletedProcess[str]:
            command = ["bash", "-ec", f"exec 2>&1 </dev/null\n{script}"]
            return subprocess.run(
                command, cwd=home, env=environment, capture_output=True, text=True, check=False
            )

        (home / "sshd_config").write_text(SERVER.format(port=port, home=home, files=files))
        (home / "config").write_text(CLIENT.format(port=port, home=home))
        assert not (done := shell(SET_UP)).returncode, done.stdout
        with servers.running([str(SSHD), "-De", "-f", f"{home}/sshd_config"], {}, home / "log"):
            assert wait_for(lambda: _listens(port), 30), (home / "log").read_text()
            for script, expected in STEPS:
                if expected not in (output := shell(script).stdout):
                    print(f"FINDING {script}: expected {expected!r}, got:\n{output}", flush=True)
                    count += 1
    print(f"{len(STEPS)} commands run\nfindings: {count}")
    return 1 if count else 0


def _listens(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False
