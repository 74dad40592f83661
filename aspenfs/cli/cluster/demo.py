"""`aspen demo`: three members with sample data in a temporary directory, made by the ordinary commands.

a/, b/, c/        the mounts
state/a, ...      the state directories
app/              a clone of the sample repository
home/ann, ...     the logins of the sample people, who write the samples under their own names

Scripts use these paths, the printed lines and the samples that they name, so all of those stay as released.
"""

import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import click

from aspenfs.cli.mounts import umount
from aspenfs.cli.status.status_diagnosis import is_locked
from aspenfs.console.output import Failure, failures, format_size
from aspenfs.console.properties import Property, declare
from aspenfs.daemon.options.mount_options import NO_MOUNT_ADVICE, join_options
from aspenfs.fuse import mounts
from aspenfs.host.installation import installed
from aspenfs.host.processes import descendants
from aspenfs.host.state_directory.paths import StateDirectory, scratch_directory
from aspenfs.limits import HEADROOM_BYTES

# Maps the directory of each member to its name.
_MEMBERS: Final = {"a": "app-1", "b": "build-1", "c": "cron-1"}
# Maps each sample person to the directory of the member at which they log in.
_LOGINS: Final = {"ann": "a", "bob": "b", "cleo": "c"}
_ENDING: Final = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT
# These variables could lead a command to a real node, login, repository or service manager.
_DROPPED: Final = "ASPEN_", "VAULT_", "BAO_", "GIT_", "XDG_", "NOTIFY_SOCKET", "WATCHDOG_"
_PROGRAM: Final = 'from pathlib import Path\n\nport = {}\nprint("listening on", port)\n'
_SETTINGS: Final = "workers = 8\nupload_timeout = {}\nlog_level = info\n"
_README: Final = "# app\n\nThe team's photo service. Each member has a full copy of this repository.\n"
_PATCH: Final = (
    "Changing the port took a release. The app now reads the key `app/port` when it starts, "
    "so all hosts get the same value."
)
_COMMENT: Final = "Good. Now one `echo` changes the port on every host."
_ISSUE: Final = "Large photos fail after three seconds. Has somebody changed `app/settings`?"
# Maps the path of each file in the sample share to its text.
_SHARED_FILES: Final = {
    "budget.csv": "item,euros a month\nthree hosts,120\nbackups,15\n",
    "meeting notes.md": "# Monday\n\n- Ann moves the port into a key.\n- Bob is on call this week.\n",
    "onboarding.txt": "Ask an administrator for an invitation, and then clone the repository app.\n",
    "design/colours.txt": "green #1f7a45\nyellow #e9b824\n",
    "invoices/january.csv": "customer,euros\nExample Ltd,480\n",
}


@declare(Property.OWN_OUTPUT, Property.ANY_HOST)
@click.command()
def demo() -> None:
    """Start three members on this host, with a sample team's accounts, files, keys, secrets, repository and
    queue, and print what to try. Ctrl-C removes everything.

    They listen only on loopback, keep about 600 MB in $TMPDIR or else in /var/tmp, and touch no other
    node or login. Where FUSE cannot be used, they run without mounts. To reach their pages from outside a
    container, start it with --network host.
    """
    for number in _ENDING:
        signal.signal(number, _interrupt)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # `aspen demo | head` must clean up too
    descendants.adopt()
    with failures(), suppress(KeyboardInterrupt):
        cluster = _DemoCluster(
            Path(tempfile.mkdtemp(prefix="aspen-demo-", dir=scratch_directory())).resolve()
        )
        try:
            click.echo(f"Starting three members in {cluster.top} ...")
            with _naming_tmpdir(cluster.top):
                cluster.start()
            click.echo(cluster.guide())
            while True:
                signal.pause()
        finally:
            _ignore_signals()
            cluster.remove()
            with suppress(OSError):  # the terminal may be gone
                click.echo(f"\nThe demo has ended, and {cluster.top} is removed.")


@contextmanager
def _naming_tmpdir(top: Path) -> Iterator[None]:
    """Names the disk of `top` in a failure if it is nearly full. Any step can be the one that notices."""
    try:
        yield
    except (Failure, OSError) as error:
        free_bytes = shutil.disk_usage(top).free
        if free_bytes >= HEADROOM_BYTES:
            raise
        lack = f"{top.parent} has only {format_size(free_bytes)} left"
        raise Failure(
            str(error), advice=f"{lack}: set TMPDIR to a directory with 2 GB of free space"
        ) from None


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
        self._addresses = _free_addresses([(name, use) for name in _MEMBERS for use in ("listen", "http")])
        self._has_mounts = True
        self._has_git = shutil.which("git") is not None
        self._key = top / "state/unseal.key"
        self._passwords: dict[str, str] = {}  # by the name of the account
        self._pool = ThreadPoolExecutor(5)  # two joins, and `_begin_the_week` with its two steps
        self._is_ending = False

    def _run(self, *command: str, person: str = "", stdin: str = "") -> str:
        """Returns what a command has printed. Raises Failure.

        `aspen` reaches the member a as the demo's Unix user, or else uses the login of `person`.
        """
        if self._is_ending:
            raise Failure("the demo is shutting down")
        environment = self._environment
        if person:
            login = {"HOME": str(self.top / "home" / person), "ASPEN_ADDRESS": self._url(_LOGINS[person])}
            environment = environment | login
        done = subprocess.run(
            command,
            cwd=self.top,
            env=environment,
            input=stdin,
            capture_output=True,
            text=True,
            start_new_session=True,
            check=False,
        )
        if done.returncode:
            cause = done.stderr.strip().removeprefix("aspen: ")
            raise Failure(cause or f"`{' '.join(command[:2])}` exited with code {done.returncode}")
        return done.stdout.strip()

    def _together(self, *steps: Callable[[], object]) -> None:
        for future in [self._pool.submit(step) for step in steps]:
            future.result()

    def _url(self, member: str) -> str:
        return f"http://{self._addresses[member, 'http']}"

    # --- the members ---

    def start(self) -> None:
        try:
            self._add_member("a", "init", "demo")
        except Failure as failure:
            self._start_without_mounts(failure)
        self._open_secrets()
        # Ann works on the first member while the others join. Her colleagues log in at those.
        self._together(partial(self._join, "b"), partial(self._join, "c"), self._begin_the_week)
        self._together(self._work_as_bob, self._work_as_cleo, self._add_queue, self._add_share)

    def _place(self, name: str) -> str:
        return name if self._has_mounts else "--no-mount"

    def _start_without_mounts(self, failure: Failure) -> None:
        """Starts the first member again after this failure, which it raises unless the mount was at fault."""
        self._has_mounts = False
        try:
            (self.top / "a").rmdir()
            self._add_member("a", "init", "demo")
        except Failure, OSError:
            raise failure from None
        click.echo(f"The demo continues without mounts: {failure.message.partition(NO_MOUNT_ADVICE)[0]}")

    def _add_member(self, name: str, *command: str) -> None:
        options = [f"{use}={self._addresses[name, use]}" for use in ("listen", "http")]
        # With allow_other, a member would have a socket outside the temporary directory.
        options += [f"unseal={self._key}", "noallow_other"]
        arguments = f"--name={_MEMBERS[name]}", f"--state-dir=state/{name}", "-o", join_options(options)
        self._run("aspen", *command, self._place(name), *arguments)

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
        descendants.end()  # the pool's threads may have started another command meanwhile
        for name in _MEMBERS:
            state = StateDirectory(self.top / "state" / name)
            for file in (state.keeper_pid, state.pid) if is_locked(state) else ():
                with suppress(OSError, ValueError):
                    pid = int(file.read_text(encoding="ascii"))
                    os.kill(pid, signal.SIGKILL)
                    umount.wait_for_end(state, pid)
            if mounts.find_mount(self.top / name):
                mounts.detach(str(self.top / name))
        shutil.rmtree(self.top)

    # --- the samples ---

    def _begin_the_week(self) -> None:
        self._add_account("demo", "--admin")
        self._add_account("ann", "--group=developers")
        self._add_account("bob", "--group=developers", "--group=on-call")
        # The host may have a Unix user or group of the same name.
        allow = partial(self._run, "aspen", "secrets", "allow", "--identity")
        allow("@developers", "keys/app/", "--write")
        allow("@on-call", "secret/app/")
        allow("ann", "secret/app/", "--write")
        self._log_in("ann")
        self._together(self._add_values, self._add_forge)

    def _add_account(self, name: str, *options: str) -> None:
        added = self._run("aspen", "account", "add", name, *options, "--same-person", "--json")
        self._passwords[name] = json.loads(added)["password"]

    def _log_in(self, person: str) -> None:
        (self.top / "home" / person).mkdir(parents=True)
        login = ["aspen", "login", self._url(_LOGINS[person]), f"--user={person}"]
        if self._has_git:
            login.append("--git")
        self._run(*login, person=person, stdin=self._passwords[person])

    def _put_key(self, person: str, key: str, value: str) -> None:
        # `aspen kv put` would ignore the login on a host that has a real node.
        self._run("aspen", "secrets", "write", f"keys/{key}", f"value={value}", person=person)

    def _add_values(self) -> None:
        self._put_key("ann", "app/port", "80\n")
        self._put_key("ann", "app/db/host", "db1.example.net\n")
        self._put_key("ann", "app/settings", _SETTINGS.format(300))
        self._put_key("ann", "app/port", "8080\n")
        secrets = partial(self._run, "aspen", "secrets", person="ann")
        secrets("put", "secret/app/db", "user=app", "password=changeme")
        secrets("put", "secret/app/db", "user=app", "password=hunter2")
        secrets("put", "secret/app/mail", "value=an-example-token")

    def _add_forge(self) -> None:
        if not self._has_git:
            click.echo("The demo continues without a repository: git is not installed")
            return
        self._run("aspen", "forge", "create", "app", "--description=The team's photo service", "--writer=*")
        self._run("git", "init", "--initial-branch=main", "--object-format=sha1", "app")
        # The empty proxy keeps the push on loopback, whatever $http_proxy says.
        settings = "-c", "user.name=Ann", "-c", "user.email=ann@example.net", "-c", "http.proxy="
        git = partial(self._run, "git", "-C", "app", *settings, person="ann")
        (self.top / "app/README.md").write_text(_README)
        (self.top / "app/app.py").write_text(_PROGRAM.format(8080))
        git("add", ".")
        git("commit", "-m", "Add the application")
        git("switch", "--create", "port")
        (self.top / "app/app.py").write_text(
            _PROGRAM.format('int(Path("/mnt/aspen/kv/app/port").read_text())')
        )
        git("commit", "-am", "Read the port from a key")
        git("push", f"{self._url(_LOGINS['ann'])}/forge/app.git", "main", "port")
        self._run("aspen", "patch", "create", "app", "port", "-m", _PATCH, person="ann")
        self._run("aspen", "review", "request", "app", "1", "bob", "demo", person="ann")
        check = "tests", "success", "--description=A sample result, as a CI job reports it"
        self._run("aspen", "forge", "check", "app", git("rev-parse", "port"), *check)

    def _work_as_bob(self) -> None:
        """Bob reads a secret, reviews the patch, and makes the typo that there is to undo."""
        self._log_in("bob")
        self._run("aspen", "secrets", "get", "secret/app/db", person="bob")
        self._put_key("bob", "app/settings", _SETTINGS.format(3))
        if self._has_git:
            self._run("aspen", "review", "comment", "app", "1", "app.py:3", "-m", _COMMENT, person="bob")
            self._run("aspen", "review", "approve", "app", "1", person="bob")

    def _work_as_cleo(self) -> None:
        """Cleo, who may read no key or secret, reports the effect of Bob's typo."""
        self._add_account("cleo", "--group=support")
        if self._has_git:
            self._log_in("cleo")
            self._run("aspen", "issue", "create", "app", "Uploads time out", "-m", _ISSUE, person="cleo")

    def _add_queue(self) -> None:
        self._run("aspen", "topic", "create", "jobs")
        self._run("aspen", "topic", "publish", "jobs", "resize a.jpg", "resize b.jpg", "send the invoices")

    def _add_share(self) -> None:
        """Shares a folder with the developers. Without mounts it stays empty until a browser fills it."""
        self._run("aspen", "share", "files/team", "--with=@developers", "--write")
        if not self._has_mounts:
            return
        folder = self.top / "a/files/team"
        owners = folder.stat()
        for name, text in _SHARED_FILES.items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_text(text)
        for path in folder.rglob("*"):
            with suppress(OSError):  # a user namespace may lack the share's uid
                os.chown(path, owners.st_uid, owners.st_gid)

    # --- what to try ---

    def guide(self) -> str:
        """Returns the text for the user. Only the lines to paste are indented by four spaces."""
        roles = {
            row["name"]: row["role"] for row in json.loads(self._run("aspen", "member", "list", "--json"))
        }
        # The leader sorts first, since False is less than True.
        leader, second, third = sorted(_MEMBERS, key=lambda name: roles[_MEMBERS[name]] != "leader")

        def on(name: str, by_mount: str, command: str) -> str:
            """Returns the line for a member: `by_mount` if that is given and can work, else `command`."""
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
            "Stop the leader. The other two keep running": [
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
                on(third, "", "changes kv/app --by bob --diff --undo"),
                on(third, "", "changes kv/greeting --diff --undo"),
            ],
        }
        lines = ["", f"The cluster is ready, and {leader} is its leader."]
        if self._has_mounts:
            lines.append(f"  mounts:  {' '.join(str(self.top / name) for name in _MEMBERS)}")
        lines.append(f"  pages:   {self._url(second)}/ (user demo, password {self._passwords['demo']})")
        lines.append(f"  members: {', '.join(f'{place} is {name}' for place, name in _MEMBERS.items())}")
        for title, commands in steps.items():
            lines += ["", f"{title}:", *(f"    {command}" for command in commands)]
        # An exported ASPEN_STATE_DIR would outlast the demo, and put a real node's state into /tmp.
        lines += ["", "Give each `aspen` command its --state-dir, or it goes to this host's real node."]
        return "\n".join([*lines, "Ctrl-C here ends the demo, and removes everything."])


def _free_addresses(uses: list[tuple[str, str]]) -> dict[tuple[str, str], str]:
    """Returns a free port on loopback for each use. The probes stay open together, so the ports differ."""
    with ExitStack() as stack:
        probes = {use: stack.enter_context(socket.create_server(("127.0.0.1", 0))) for use in uses}
        return {use: f"127.0.0.1:{probe.getsockname()[1]}" for use, probe in probes.items()}
