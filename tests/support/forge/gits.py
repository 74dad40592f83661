"""git for tests: as on a machine where nobody has configured anything."""

import os
import subprocess
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from aspenfs.features.secrets.core.ssh import keys

PLAIN: Final = {
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_CONFIG_NOSYSTEM": "1",
    "GIT_TERMINAL_PROMPT": "0",
    "GIT_AUTHOR_NAME": "An Author",
    "GIT_AUTHOR_EMAIL": "author@example.org",
    "GIT_COMMITTER_NAME": "A Committer",
    "GIT_COMMITTER_EMAIL": "committer@example.org",
}


def run(
    directory: Path,
    *command: str,
    uid: int = 0,
    stdin: bytes = b"",
    timeout_s: float = 60,
    **environment: str,
) -> subprocess.CompletedProcess[bytes]:
    """Both outputs together, as `stdout`."""
    if uid:  # with `user=`, subprocess would copy this large process, which costs far more than git does
        command = ("setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", *command)
    return subprocess.run(
        command,
        cwd=directory,
        input=stdin,
        env={"PATH": os.environ["PATH"], **PLAIN, **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=timeout_s,
        check=False,
    )


def git(directory: Path, *arguments: str, uid: int = 0, stdin: bytes = b"", timeout_s: float = 60) -> str:
    """What git printed. It must succeed."""
    done = run(directory, "git", *arguments, uid=uid, stdin=stdin, timeout_s=timeout_s)
    assert done.returncode == 0, (arguments, done.stdout.decode(errors="replace"))
    return done.stdout.decode(errors="replace").strip()


def refused(directory: Path, *arguments: str, uid: int = 0, stdin: bytes = b"") -> str:
    """What git printed. It must fail."""
    done = run(directory, "git", *arguments, uid=uid, stdin=stdin)
    assert done.returncode, (arguments, done.stdout.decode(errors="replace"))
    return done.stdout.decode(errors="replace")


def make(
    directory: Path, commits: int = 1, *, uid: int = 0, name: str = "f", object_format: str = "sha1"
) -> Path:
    """A repository with a work tree and commits on `main`."""
    directory.mkdir()
    os.chown(directory, uid, uid)
    git(directory, "init", "-q", "-b", "main", f"--object-format={object_format}", uid=uid)
    for number in range(commits):
        commit(directory, name, f"{number}\n", uid=uid)
    return directory


def commit(directory: Path, name: str, text: str, *, uid: int = 0) -> str:
    """The id of a new commit."""
    path = directory / name
    path.write_text(text)
    os.chown(path, uid, uid)
    git(directory, "add", "-A", uid=uid)
    message = f"{name}: {text.strip()[:20]}"
    git(directory, "-c", "maintenance.auto=false", "commit", "-q", "-m", message, uid=uid)
    return git(directory, "rev-parse", "HEAD", uid=uid)


def new_key() -> str:
    """A public key for SSH."""
    return keys.public_text(Ed25519PrivateKey.generate().public_key()).strip()
