"""Warns of whatever would fail at this node's next start or boot, while there is time to fix it.

The secrets check their unseal file themselves (`features/access/service/keyholder/auto_unseal.py`).
"""

import glob
import os
import re
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.bucket import logins
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.cluster.peers import addresses, settings
from aspenfs.daemon import start_files
from aspenfs.daemon.options import boot_options, last_mount
from aspenfs.daemon.options.mount_options import MountOptions, join_options, parse_mount
from aspenfs.host import systemd
from aspenfs.host.installation import installed
from aspenfs.host.loop import recurring
from aspenfs.host.loop.listeners import is_own_address
from aspenfs.host.state_directory.paths import ROOT_STATE_DIR, StateDirectory
from aspenfs.monitoring import conditions
from aspenfs.web.certificate import ReloadingCertificate

LOOK_S: Final = 30.0
_SOON_S: Final = 3.0  # until the first look, and until the one that confirms a finding

_Finding = tuple[str, str]  # cause and advice


class NextStart:
    """`stores` returns the cluster's object stores, and `level` its feature level. `root` is where systemd's
    files are.
    """

    def __init__(
        self,
        options: MountOptions,
        stores: Callable[[], Sequence[BucketAddress]],
        level: Callable[[], int],
        root: Path = Path("/"),
    ) -> None:
        self._options = options
        self._state = Path(options.state_dir)
        self._stores = stores
        self._level = level
        self._root = root
        self._ignored_options: list[_Finding] = []
        self._last: list[_Finding] = []
        self._confirmed: list[_Finding] = []

    async def run(self) -> None:
        await recurring.EARLY_WARNINGS.repeat(_SOON_S, self.look)

    async def look(self) -> float:
        """Runs all checks, and returns the seconds until the next look.

        A finding counts when two looks in a row have it, since a renewal replaces one file after the other.
        """
        # These are generators, so their work is done in the thread.
        checks = (
            self._of_state(),
            self._of_installation(self._level()),
            self._of_listeners(),
            self._of_stores(self._stores()),
            self._of_boot_line(),
            self._of_boot(),
        )
        findings = await trio.to_thread.run_sync(
            lambda: [finding for check in checks for finding in check], abandon_on_cancel=True
        )
        self._confirmed = [finding for finding in findings if finding in self._last]
        self._last = findings
        return LOOK_S if findings == self._confirmed else _SOON_S

    def warnings(self) -> list[conditions.Finding]:
        at_risk = [
            conditions.NEXT_START_AT_RISK(f"at the next start, {cause}", advice, subject=conditions.HOST)
            for cause, advice in self._confirmed
        ]
        ignored = [
            conditions.OPTION_IGNORED(*pair, subject=conditions.HOST) for pair in self._ignored_options
        ]
        return at_risk + ignored

    def figures(self) -> dict[str, int]:
        return {"next_start_failures": len(self._confirmed)}

    def _of_state(self) -> Iterator[_Finding]:
        if cause := start_files.obstacle(self._state):
            yield f"the node would not mount: {cause}", "take a backup now, and put that file back"
        elif self._state.stat().st_mode & 0o022:
            yield (
                "the node would not mount: other users can modify its state directory",
                f"chmod 700 {self._state}",
            )
        last = last_mount.find(StateDirectory(self._state))
        if {*self._options.words} - {*(last.options if last else ())}:
            yield (
                "the options would be lost: they are missing from mount.json",
                "check its disk; then `aspen restart`",
            )

    def _of_installation(self, level: int) -> Iterator[_Finding]:
        highest_level = installed.highest_level()
        if highest_level is not None and highest_level < level:
            yield (
                f"as at a boot, the node would not mount: its state has feature level {level}, but the "
                f"installed release supports only level {highest_level}",
                f"install release {installed.release()} or a newer one again",
            )

    def _of_boot_line(self) -> Iterator[_Finding]:
        """Compares fstab or INSTANCE.conf with the remembered options. It also notes the ignored words."""
        options = self._options
        directory = StateDirectory(self._state)
        last = last_mount.find(directory)
        line = boot_options.find(options.name, directory, options.mountpoint)
        if last is None or line is None:
            self._ignored_options = []
            return
        ignored_options = []
        for difference in boot_options.differences(last, line.words):
            in_line = join_options(difference.in_line)
            in_force = join_options(difference.in_force) or "no such option"
            cause = f"{line.file} has {in_line}, but the node runs with {in_force}"
            advice = f"delete it in that file, or adopt it with `aspen restart -o {shlex.quote(in_line)}`"
            if difference.is_superseded:
                ignored_options.append((f"{cause}, and keeps that at the next start", advice))
            else:
                yield f"an option would change: {cause}", advice
        self._ignored_options = ignored_options
        words = boot_options.without(line.words, boot_options.superseded(last, line.words))
        try:
            parse_mount(
                options.name,
                options.mountpoint,
                [join_options(words)],
                environ=os.environ,
                uid=os.geteuid(),
                last_words=last.options,
            )
        except errors.InvalidArgument as error:
            yield f"the node would not mount: {error}", f"correct {line.file}"

    def _of_listeners(self) -> Iterator[_Finding]:
        wanted = {name: getattr(self._options, name) for name in ("listen", "http", "etcd", "metrics")}
        with suppress(errors.Corrupt, OSError):  # `_of_state` reports it
            if not wanted["listen"] and (saved := settings.read(self._state)):
                wanted["listen"] = saved.listen
        for name, where in wanted.items():
            host = addresses.parse(where, listen=True).host if where else ""
            if host and not is_own_address(host):
                yield f"{name} would fail: this host lacks the address {host}", f"change the option {name}="
        for name, files in self._options.tls_files.items():
            try:
                if ReloadingCertificate(*files).validity.end_s <= time.time():
                    yield f"{name} would fail: the certificate in {files[0]} has expired", "renew it"
            except errors.InvalidArgument as error:
                yield f"{name} would fail: {error}", "put a valid certificate and its key there"

    def _of_stores(self, stores: Sequence[BucketAddress]) -> Iterator[_Finding]:
        has_shell_keys = "AWS_ACCESS_KEY_ID" in os.environ and not self._options.foreground
        for address in stores:
            try:
                login = logins.find(self._state, address)
            except errors.BucketRefused as error:
                causes = [str(error)]
            else:
                files = [path for name, path in login.items() if name.endswith(("_FILE", "_BUNDLE"))]
                causes = [f"{path} is missing" for path in files if not os.path.exists(path)]
                if has_shell_keys and not logins.has_credentials(login):
                    causes.append("its keys are only in the daemon's environment")
            for cause in causes:
                yield f"the login at the object store may fail: {cause}", "run `aspen chunks login`"

    def _of_boot(self) -> Iterator[_Finding]:
        etc = self._root / "etc"
        unit = self._options.unit
        if not systemd.is_running(self._root):
            return
        if unit is not None:
            if not any(etc.glob(f"systemd/system/*/{glob.escape(unit)}")):
                yield f"a boot may not mount the node: {unit} is not enabled", f"systemctl enable '{unit}'"
        elif self._state == ROOT_STATE_DIR and not self._options.foreground:  # the host's node, not a trial
            if not self._options.mountpoint:
                yield "a boot would not start the node", "have a service run `aspen serve --no-mount`"
                return
            has_unit = any(etc.glob("systemd/system/*/aspenfs@*.service")) or any(
                _matches(file, r"Type=(fuse\.)?aspen") for file in etc.glob("systemd/system/*/*.mount")
            )
            if not has_unit and not _matches(etc / "fstab", r"[^#\s]\S*\s+\S+\s+(fuse\.)?aspen\s"):
                yield (
                    "a boot would not mount the node: it has no unit and no line in fstab",
                    "run `aspen setup`",
                )


def _matches(file: Path, pattern: str) -> list[str]:
    """Returns a match for each line of the file that begins with the pattern; none if it is unreadable."""
    with suppress(OSError):
        return re.findall(rf"(?m)^\s*{pattern}", file.read_text(errors="replace"))
    return []
