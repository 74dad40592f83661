"""`aspen demo`: three members with sample data in a temporary directory, made by the ordinary commands.

a/, b/, c/        the mounts
state/a, ...      the state directories
app/              a clone of the sample repository
"""

import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

import click

from aspenfs.cli import umount
from aspenfs.cli.status_diagnosis import is_locked
from aspenfs.console.output import Failure, failures
from aspenfs.console.properties import Property, declare
from aspenfs.daemon.mount_options import NO_MOUNT_ADVICE, join_options
from aspenfs.fuse import mounts
from aspenfs.host import descendants, installed
from aspenfs.host.paths import StateDirectory

_MEMBERS: Final = "a", "b", "c"
_ENDING: Final = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT
# These variables could lead a command to a real node, login, repository or service manager.
_DROPPED: Final = "ASPEN_", "VAULT_", "BAO_", "GIT_", "XDG_", "NOTIFY_SOCKET", "WATCHDOG_"
_PROGRAM: Final = 'from pathlib import Path\n\nport = {}\nprint("listening on", port)\n'


@declare(Property.OWN_OUTPUT, Property.ANY_HOST)
@click.command()
def demo() -> None:
    """Start three members on this host, with sample keys, secrets, a repository and a queue, and print what
    to try. Ctrl-C removes everything.

    They listen only on loopback, keep about 600 MB in a temporary directory ($TMPDIR), and touch no other
    node or login. Where FUSE cannot be used, they run without mounts. To reach their pages from outside a
    container, start it with --network host.
    """
    for number in _ENDING:
        signal.signal(number, _interrupt)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # `aspen demo | head` must clean up too
    descendants.adopt()
    with failures(), suppress(KeyboardInterrupt):
        cluster = _DemoCluster(Path(tempfile.mkdtemp(prefix="aspen-demo-")).resolve())
        try:
            click.echo(f"Starting three members in {cluster.top} ...")
            cluster.start()
            click.echo(cluster.guide())
            while True:
                signal.pause()
        finally:
            _ignore_signals()
            cluster.remove()
            with suppress(OSError):  # the terminal may be gone
                click.echo(f"\nThe demo has ended, and {cluster.top} is removed.")


def _interrupt(*_: object) -> None:
    _ignore_signals()
    raise KeyboardInterrupt


def _ignore_signals() -> None:
    for number in _ENDING:
        signal.signal(number, signal.SIG_IGN)


class _DemoCluster:
    def __init__(self, top: Path) -> None:
        self.top = top
        self._aspen = installed.program("aspen")
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(_DROPPED)},
            "PATH": f"{self._aspen.parent}:{os.environ.get('PATH', os.defpath)}",
            "HOME": str(top),
            "ASPEN_STATE_DIR": str(top / "state/a"),
            "GIT_CONFIG_NOSYSTEM": "1",
        }
        self._addresses = _free_addresses([(one, use) for one in _MEMBERS for use in ("listen", "http")])
        self._has_mounts = True
        self._has_git = shutil.which("git") is not None
        self._key = top / "state/unseal.key"
        self._password = ""
        self._pool = ThreadPoolExecutor(4)
        self._is_ending = False

    def _run(self, *command: str) -> str:
        """Returns what a command has printed. `aspen` and git reach the member a. Raises Failure."""
        if self._is_ending:
            raise Failure("the demo is ending")
        done = subprocess.run(
            command,
            cwd=self.top,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            start_new_session=True,
            check=False,
        )
        if done.returncode:
            cause = done.stderr.strip().removeprefix("aspen: ")
            raise Failure(cause or f"`{' '.join(command[:2])}` has exited with {done.returncode}")
        return done.stdout.strip()

    def _together(self, *steps: Callable[[], object]) -> None:
        for future in [self._pool.submit(step) for step in steps]:
            future.result()

    # --- the members ---

    def start(self) -> None:
        try:
            self._add_member("a", "init", "demo")
        except Failure as failure:
            self._start_without_mounts(failure)
        self._open_secrets()
        self._together(partial(self._join, "b"), partial(self._join, "c"), self._add_values, self._add_forge)
        self._run("aspen", "secrets", "allow", "userpass:ann", "secret/app/")

    def _place(self, name: str) -> str:
        return name if self._has_mounts else "--no-mount"

    def _start_without_mounts(self, failure: Failure) -> None:
        """Starts the first member again after this failure, which it raises unless the mount was at fault."""
        self._has_mounts = False
        try:
            (self.top / "a").rmdir()
            self._add_member("a", "init", "demo")
        except (Failure, OSError):
            raise failure from None
        click.echo(f"The demo goes on without mounts: {failure.message.partition(NO_MOUNT_ADVICE)[0]}")

    def _add_member(self, name: str, *command: str) -> None:
        options = [f"{use}={self._addresses[name, use]}" for use in ("listen", "http")]
        # With allow_other, a member would have a socket outside the temporary directory.
        options += [f"unseal={self._key}", "noallow_other"]
        own = f"--name={name}", f"--state-dir=state/{name}", "-o", join_options(options)
        self._run("aspen", *command, self._place(name), *own)

    def _join(self, name: str) -> None:
        self._add_member(name, "join", self._run("aspen", "ticket", "create", "--quiet"))

    def _open_secrets(self) -> None:
        self._run("aspen", "secrets", "init")
        self._run("aspen", "secrets", "opener", "add", "demo", str(self._key))

    def remove(self) -> None:
        """Kills the members, also those that were started again from another terminal, and deletes all."""
        self._is_ending = True
        descendants.end()
        self._pool.shutdown()
        descendants.end()
        for name in _MEMBERS:
            state = StateDirectory(self.top / "state" / name)
            for file in (state.keeper_pid, state.pid) if is_locked(state) else ():
                with suppress(OSError, ValueError):
                    os.kill(pid := int(file.read_text(encoding="ascii")), signal.SIGKILL)
                    umount.wait_for_end(state, pid)
            if mounts.find_mount(self.top / name):
                mounts.detach(str(self.top / name))
        shutil.rmtree(self.top)

    # --- the samples ---

    def _add_values(self) -> None:
        self._run("aspen", "kv", "put", "app/port", "80\n")
        self._run("aspen", "kv", "put", "app/port", "8080\n")
        self._run("aspen", "kv", "put", "app/db/host", "db1.example.net\n")
        self._run("aspen", "topic", "create", "jobs")
        self._run("aspen", "topic", "publish", "jobs", "resize a.jpg", "resize b.jpg", "send the invoices")
        self._run("aspen", "secrets", "put", "secret/app/db", "user=app", "password=changeme")
        self._run("aspen", "secrets", "patch", "secret/app/db", "password=hunter2")
        self._run("aspen", "secrets", "put", "secret/app/mail", "value=an-example-token")

    def _add_people(self) -> None:
        added = self._run("aspen", "account", "add", "demo", "--admin", "--json")
        self._password = json.loads(added)["password"]
        self._run("aspen", "account", "add", "ann")

    def _add_forge(self) -> None:
        self._add_people()
        if not self._has_git:
            click.echo("The demo goes on without a repository: git is not installed")
            return
        self._run("aspen", "forge", "create", "app", "--description", "A sample repository", "--writer", "*")
        self._run("git", "init", "--initial-branch=main", "--object-format=sha1", "app")
        git = partial(
            self._run, "git", "-C", "app", "-c", "user.name=Ann", "-c", "user.email=ann@example.net"
        )
        (self.top / "app/README.md").write_text("# app\n\nEach member has a full copy of this repository.\n")
        (self.top / "app/app.py").write_text(_PROGRAM.format(8080))
        git("add", ".")
        git("commit", "-m", "Add the application")
        git("switch", "--create", "port")
        (self.top / "app/app.py").write_text(
            _PROGRAM.format('int(Path("/mnt/aspen/kv/app/port").read_text())')
        )
        git("commit", "-am", "Read the port from a key")
        git("push", "aspen://app", "main", "port")
        self._run("aspen", "patch", "create", "app", "port")

    # --- what to try ---

    def guide(self) -> str:
        """Returns the text for the user. Only the lines to paste are indented by four spaces."""
        roles = {
            row["name"]: row["role"] for row in json.loads(self._run("aspen", "member", "list", "--json"))
        }
        leader, second, third = sorted(_MEMBERS, key=lambda name: roles[name] != "leader")

        def on(name: str, by_mount: str, command: str) -> str:
            is_mounted = self._has_mounts and by_mount
            return by_mount.format(name) if is_mounted else f"aspen --state-dir state/{name} {command}"

        def write(name: str, text: str) -> str:
            return on(name, f"echo {text} > {{}}/kv/greeting", f"kv put greeting {text}")

        def read(name: str) -> str:
            return on(name, "cat {}/kv/greeting", "kv get greeting")

        first = f"cd {shlex.quote(str(self.top))}"
        if os.path.realpath(shutil.which("aspen") or "") != os.path.realpath(self._aspen):
            first += f" && PATH={shlex.quote(str(self._aspen.parent))}:$PATH"
        again = "/sbin/mount.aspen" if installed.is_package() else "mount.aspen"
        again += f' demo {self._place(leader)} -o "state_dir=$PWD/state/{leader},noallow_other"'
        steps = {
            "In another terminal, write on one member, and read on another": [
                first,
                write(leader, "hello"),
                read(second),
            ],
            "Stop the leader. The other two go on": [
                on(leader, "", "stop"),
                write(second, "still-here"),
                on(third, "", "member list"),
            ],
            "Bring it back, and read what it has missed": [again, read(leader)],
            "Look at the samples": [
                on(third, "cat {}/secrets/secret/app/db", "secrets get secret/app/db"),
                *([on(third, "", "patch diff app 1")] if self._has_git else []),
                on(third, "", "topic consume jobs --group workers --count 1"),
            ],
            "See who has changed what, and how to undo it": [
                on(third, "", "changes"),
                on(third, "", "changes kv/greeting --diff --undo"),
            ],
        }
        lines = ["", f"The cluster is ready, and {leader} is its leader."]
        if self._has_mounts:
            lines.append(f"  mounts:  {' '.join(str(self.top / name) for name in _MEMBERS)}")
        address = self._addresses[second, "http"]
        lines.append(f"  pages:   http://{address}/ (user demo, password {self._password})")
        for title, commands in steps.items():
            lines += ["", f"{title}:", *(f"    {command}" for command in commands)]
        # An exported ASPEN_STATE_DIR would outlast the demo, and put a real node's state into /tmp.
        lines += ["", "Give each `aspen` command its --state-dir, or it goes to this host's real node."]
        return "\n".join([*lines, "Ctrl-C here ends the demo, and removes everything."])


def _free_addresses(uses: list[tuple[str, str]]) -> dict[tuple[str, str], str]:
    with ExitStack() as stack:
        probes = {use: stack.enter_context(socket.create_server(("127.0.0.1", 0))) for use in uses}
        return {use: f"127.0.0.1:{probe.getsockname()[1]}" for use, probe in probes.items()}
