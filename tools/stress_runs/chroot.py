"""Builds and downloads inside a container's root file system, which has no network once it is booted."""

import os
import shutil
import subprocess
from pathlib import Path

from tests.support.mount.mounting import ROOT

CHECKOUT = "/opt/aspenfs"
# With chroot(8), the namespace would keep its copies of this machine's mounts, whose daemons could not exit.
_ENTER = """
mount --bind "$1" "$1"
mount --rbind /dev "$1/dev"
mount -t proc proc "$1/proc"
for file in /etc/hosts /etc/resolv.conf; do touch "$1$file"; mount --bind -o ro $file "$1$file"; done
cp /etc/ssl/certs/ca-certificates.crt "$1$SSL_CERT_FILE"
cd "$1"
pivot_root . mnt
umount --lazy /mnt
exec bash -ec "$2"
"""
_ENVIRONMENT = {
    "PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
    **dict.fromkeys(("SSL_CERT_FILE", "PIP_CERT", "MAMBA_SSL_VERIFY"), "/run/host-ca.crt"),
}


def run_in(root: Path, script: str) -> str:
    """Runs a script as root, with this machine's network, proxies and CAs. Returns its standard output."""
    kept = {name: os.environ[name] for name in os.environ if name.upper().endswith(("_PROXY", "INDEX_URL"))}
    command = ["unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", _ENTER, "sh", root, script]
    return subprocess.check_output(
        command, env=kept | _ENVIRONMENT, stdin=subprocess.DEVNULL, text=True
    ).strip()


def put_checkout(root: Path, source: Path | None = None) -> None:
    """Replaces CHECKOUT by a copy of `source`, or of this checkout, and adds this machine's micromamba."""
    if micromamba := shutil.which("micromamba"):
        shutil.copy(micromamba, root / "usr/local/bin")
    shutil.rmtree(root / CHECKOUT[1:], ignore_errors=True)
    if source is None:
        copy_checkout(root / CHECKOUT[1:])
    else:
        shutil.copytree(source, root / CHECKOUT[1:], symlinks=True)


def copy_checkout(target: Path) -> None:
    """Copies the files that git tracks, with their uncommitted changes."""
    names = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")
    for name in filter(None, names):
        if os.path.lexists(ROOT / name):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, target / name, follow_symlinks=False)
