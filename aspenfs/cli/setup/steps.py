"""Takes a node from its first mount to production. Each step looks at what exists, so all can be repeated.

The order matters. Nothing is stored in the secrets before their shares are on disk, because only unused
secrets can be initialized again. HTTPS opens last, because any client may initialize a cluster's secrets.
"""

import os
import shlex
import signal
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from aspenfs import errors
from aspenfs.backup.schedule import RECIPIENTS_FILE
from aspenfs.cli import mount
from aspenfs.cli.backup import backup_recipients as cluster_recipients
from aspenfs.cli.cluster.bootstrap import check_listen
from aspenfs.cli.mounts.keeper_client import KeptMount
from aspenfs.cli.mounts.mount_advice import boot_advice
from aspenfs.cli.mounts.restart import replace_daemon
from aspenfs.cli.setup import keys_file, unit
from aspenfs.cluster.members.overview import WAS_REMOVED
from aspenfs.cluster.peers import addresses
from aspenfs.cluster.peers import settings as peer_settings
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure
from aspenfs.crypto.age.keys import KEYS_BYTES_MAX, read_recipients
from aspenfs.daemon.options import last_mount
from aspenfs.daemon.options.mount_options import changed_words, join_options, parse_mount
from aspenfs.daemon.takeover import readiness
from aspenfs.features.access.cli.requests import ask
from aspenfs.features.access.core.logins.login_address import HTTPS_CA
from aspenfs.features.secrets.cli.access import read_recipient
from aspenfs.features.setup.service import choices
from aspenfs.features.setup.service.choices import Choices
from aspenfs.features.setup.service.openers import KEY_END, node_of, opener_path
from aspenfs.host import presence, systemd, user_files
from aspenfs.host.directory_lock import locked_directory
from aspenfs.host.processes import echo
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.monitoring.act_ids import one_act

HTTPS_PORT: Final = 8200
_ROLE_S = 60.0  # how long a change of this member's role may take
_LOOK_S = 0.2  # the pause between two attempts
TRADE: Final = "anyone who gets this host's disk, or an image of it, can read all secrets without a key share"


def backup_recipients(directory: StateDirectory) -> list[str]:
    file = directory.path / RECIPIENTS_FILE
    if not presence.exists(file):
        return []
    return [*map(str, read_recipients(user_files.read_text(file, KEYS_BYTES_MAX)))]


def ensure_mounted(
    directory: StateDirectory, cluster: str, mountpoint: str, option_lists: Sequence[str], has_unit: bool
) -> None:
    """Mounts an existing node unless it runs. Raises Failure if it runs elsewhere or with other options."""
    last = last_mount.find(directory)
    if not KeptMount.find(directory) and last and has_unit and unit.is_enabled(last.mountpoint):
        unit.start(last.mountpoint)
    last_words = last.options if last else ()
    words = changed_words([*last_words, f"state_dir={directory.path}"], option_lists)
    spec = f"{cluster}:{last.subtree if last else '/'}"
    options = parse_mount(spec, mountpoint, [join_options(words)], environ=os.environ, uid=os.geteuid())
    if not options.keeper:
        raise Failure("a node with the option nokeeper cannot be set up", advice="mount it with -o keeper")
    kept_mount = KeptMount.find(directory)
    if kept_mount is None or not kept_mount.is_mounted:
        try:
            mount.start(mount.check(options))
        except mount.Refused as refusal:
            raise Failure(str(refusal)) from None
    elif kept_mount.at_same_place(options).mountpoint != kept_mount.options.mountpoint:
        raise Failure(f"this node is mounted at {kept_mount.options.mountpoint}, not at {mountpoint}")
    elif last and (new := {*options.words} - {*last.options}):
        advice = "leave -o out; `aspen restart -o OPTIONS` changes the options of a running node"
        raise Failure(
            f"this node is already running, and was mounted without {join_options(sorted(new))}",
            advice=advice,
        )


class HostSetup:
    """The steps for one mounted node. `notes` has a sentence about each result, by topic."""

    def __init__(self, directory: StateDirectory, timeout_s: float, chosen: Choices) -> None:
        self._directory = directory
        self._chosen = chosen
        self._settings = GlobalOptions(str(directory.path), timeout_s)
        self._running = running = KeptMount.require(directory).options
        network = peer_settings.effective(directory.path, running.listen, running.advertise)
        self._network = network or peer_settings.decide()
        # After a change of the mountpoint, the options still name the files in the former directory.
        used = {os.path.dirname(file) for file in (running.http_cert, running.of_features["unseal"]) if file}
        self._host_files = Path(chosen.files) if chosen.files in used else unit.host_files(running.mountpoint)
        self._key = self._host_files / "unseal.key"
        node = identity.read(directory.path)
        assert node is not None
        self._node = node.node_id
        self.notes: dict[str, str] = {}

    def run(self, ticket: str = "", *, new_port: int | None = None) -> dict[str, Any]:
        """Runs all steps, and returns the fields for --json. Raises Failure, an AspenError or OSError.

        `shared`, the result of `setup.shared`, has the choices that the cluster keeps for later hosts.
        """
        self._host_files.mkdir(mode=0o700, parents=True, exist_ok=True)
        user_files.sync(self._host_files)
        # A second run would take an init in progress for an interrupted one.
        with locked_directory(self._host_files, "another `aspen setup` is running on this host"):
            self._check_membership()
            if ticket and choices.read(self._directory.path) is None:
                self._retire_key()  # of a former node on this host
            self._save_choices(files=str(self._host_files), is_finished=False)
            # This call only waits until the node has the current state. `sys/seal-status` would not wait.
            with suppress(errors.Sealed):
                self._call("setup.shared")
            self._initialize()
            self._unseal(ticket)
            shared = self._call("setup.shared")
            recipients = self._arrange_backups(shared)
            if self._chosen.unseals is None:
                self._save_choices(unseals=shared.get("unseals", True))
            if "unseals" not in shared:
                self._call("setup.shared", backup_recipients=recipients, unseals=self._chosen.unseals)
            words = [*self._arrange_unsealing(), *self._arrange_https(shared, new_port)]
            port = self._chosen.https_port
            names = self._chosen.https_names
            self._call("setup.shared", backup_recipients=recipients, https_port=port, https_names=names)
            https = self._call("setup.show")
            if self._chosen.inotify:
                words += self._arrange_inotify()
            self._apply(words)
            try:  # `_apply` may have started a new daemon
                self._unseal("")
            except Failure:
                self.notes["now"] = "the new daemon is sealed: run `aspen secrets unseal`"
            self._save_choices(is_finished=True)
        running = self._running
        keys = self._chosen.keys
        if keys and not os.path.exists(keys):
            self.notes["keys"] = (
                "the key shares and the backup key were handed over earlier, and stay the same"
            )
        if https:
            self.notes["HTTPS"] = f"{https['url']}, with a certificate that renews itself"
            where = f"{running.mountpoint}/secrets/{HTTPS_CA}/ca.pem"
            self.notes["its CA"] = f"{where}, SHA-256 fingerprint {https['ca_fingerprint']}"
        return {
            "cluster": running.name,
            "name": self._network.name,
            "mountpoint": running.mountpoint,
            "state_directory": running.state_dir,
            "unit": running.unit,
            "unseal_file": running.of_features["unseal"],
            "url": https.get("url"),
            "ca_fingerprint": https.get("ca_fingerprint"),
            "keys_file": keys if os.path.exists(keys) else None,
            "backup_recipients": recipients,
        }

    def _save_choices(self, **changes: Any) -> None:
        self._chosen = self._chosen._replace(**changes)
        choices.write(self._directory.path, self._chosen)

    def _call(self, method: str, **params: Any) -> Any:
        with self._settings.client() as client:
            return client.call(method, **params).result

    def _call_secrets(self, operation: str, path: str, **data: Any) -> Any:
        return ask(self._settings, operation, path, data)["data"]

    def _check_membership(self) -> None:
        if any(problem["cause"] == WAS_REMOVED.cause for problem in self._call("status")["problems"]):
            running = self._running
            stop = ["systemctl", "stop", running.unit] if running.unit else ["umount", running.mountpoint]
            advice = f"run `{shlex.join(stop)}`, delete {running.state_dir}, and join with an unused ticket"
            raise Failure(WAS_REMOVED.cause, advice=advice)

    # --- the secrets ---

    def _initialize(self) -> None:
        """Initializes the secrets if there are none, or if an interrupted run has lost their shares."""
        chosen = self._chosen
        file = Path(self._chosen.keys)
        status = self._call_secrets("read", "sys/seal-status")
        is_lost = status["initialized"] and chosen.is_initializing and not presence.exists(file)
        if is_lost or not status["initialized"]:
            keys_file.check_new(file, self._directory.path)
            self._save_choices(is_initializing=True, written=str(file))
            counts = {"secret_shares": chosen.shares, "secret_threshold": chosen.threshold}
            with _uninterrupted():
                self._write_new_shares(file, again=is_lost, **counts)
        elif chosen.shares not in (None, status["n"]) or chosen.threshold not in (None, status["t"]):
            self._save_choices(shares=None, threshold=None)
            cause = f"the secrets already have {status['n']} key shares with a threshold of {status['t']}"
            raise Failure(cause, advice="`aspen secrets rekey --output FILE` changes that")
        self._save_choices(is_initializing=False, shares=None, threshold=None)

    def _write_new_shares(self, file: Path, **request: Any) -> None:
        """Initializes the secrets, and writes their shares into `file`."""
        needs_key = not cluster_recipients.read(self._settings)
        try:
            initialized = self._call_secrets("update", "sys/init", **request)
        except Failure as failure:
            if request["again"] and failure.name == "InvalidArgument":
                record = self._directory.path / choices.FILE_NAME
                failure.advice = (
                    f"{file} is missing; if you have the key shares, delete {record} and repeat this command"
                )
            raise
        try:
            keys_file.write(file, self._running.name, initialized, with_key=needs_key)
        except OSError as error:
            self._call_secrets("update", "sys/seal")  # so that nothing is stored under shares that nobody has
            advice = "nothing is lost: fix that or choose another --keys FILE, and repeat this command"
            raise Failure(f"{file} cannot be written: {error.strerror}", advice=advice) from None

    def _unseal(self, ticket: str) -> None:
        """Unseals by this host's key, the ticket, or the shares in the keys file. Raises Failure."""
        if not self._call_secrets("read", "sys/seal-status")["sealed"]:
            return
        cause = "the secrets are sealed on this host"
        if ticket or presence.exists(self._key):
            try:
                self._call("setup.unseal", file=str(self._key), recipient=self._recipient(), ticket=ticket)
                return
            except errors.AccessDenied as error:
                cause += f": {error}"
        for share in keys_file.shares(Path(self._chosen.keys)) if self._chosen.keys else ():
            if not self._call_secrets("update", "sys/unseal", key=share)["sealed"]:
                return
        advice = "run `aspen secrets unseal` and repeat this command, or run `aspen setup --keys SAVED_FILE`"
        raise Failure(cause, advice=advice, name="Sealed")

    def _recipient(self) -> str:
        """Returns the public half of this host's unseal key, which it makes if there is none."""
        if not presence.exists(self._key):
            identity.write_file(self._key, keys_file.new_key().encode())
        return read_recipient(self._key)

    def _retire_key(self) -> None:
        """Sets aside a key that may have been revoked after a theft. Older backups may still need it."""
        if presence.exists(self._key):
            self._key.rename(f"{self._key}.{self._recipient()[KEY_END]}.old")

    def _arrange_unsealing(self) -> list[str]:
        """Registers this host's key as an opener of the secrets, or removes it. Returns the mount options."""
        file = self._running.of_features["unseal"] or str(self._key)
        node = self._node
        openers = self._call_secrets("list", "sys/openers")["keys"]
        own_paths = {f"sys/openers/{name}" for name in openers if node_of(name) == node}
        if not self._chosen.unseals:
            for path in own_paths:
                self._call_secrets("delete", path)
            self.notes["secrets"] = "sealed after each boot, until you run `aspen secrets unseal`"
            for key in (*self._host_files.glob("unseal.key"), *self._host_files.glob("unseal.key.*.old")):
                identity.remove_file(key)
            if os.path.exists(file):
                advice = "delete it, or revoke it with `aspen secrets opener rm`"
                self.notes["your key"] = f"{file} stays on this disk, where a thief could use it: {advice}"
            return ["unseal="] if self._running.of_features["unseal"] else []
        self.notes["secrets"] = f"unsealed at boot by {file}; so {TRADE}"
        self._key = Path(file)
        is_ours = self._key.parent == self._host_files or not presence.exists(self._key)
        if is_ours:  # an administrator's own key is left as it is
            # The cluster does not know this key, so it may have been revoked and must not come back.
            known_keys = [name[KEY_END] for name in own_paths]
            if presence.exists(self._key) and self._recipient()[KEY_END] not in known_keys:
                self._retire_key()
            recipient = self._recipient()
            path = opener_path(self._network.name, node, recipient)
            self._call_secrets("update", path, recipient=recipient)
            for former in own_paths - {path}:
                self._call_secrets("delete", former)
        self._delete_keys_of_other_members(openers)
        return [f"unseal={file}"]

    def _delete_keys_of_other_members(self, openers: Sequence[str]) -> None:
        """Deletes each former key that is another member's present one, as on a clone of that member.

        Removing this host would not revoke such a key. Other former keys stay for the older backups.
        """
        members = self._call("member.list")["members"]
        other_nodes = {row["id"] for row in members if row["state"] != "removed"} - {self._node}
        for opener in openers:
            if node_of(opener) in other_nodes:
                for key in self._host_files.glob(f"unseal.key.{opener[KEY_END]}.old"):
                    identity.remove_file(key)

    def _arrange_backups(self, shared: dict[str, Any]) -> list[str]:
        """Returns the cluster's recipients of backups. Only a cluster that has none gets a new key."""
        if not (recipients := cluster_recipients.read(self._settings)):
            file = Path(self._chosen.keys)
            is_written = self._chosen.written == str(file) and presence.exists(file)
            if not shared and not is_written:
                keys_file.check_new(file, self._directory.path)
                self._save_choices(written=str(file))
                keys_file.write(file, self._running.name, {})
            recipients = [*shared.get("backup_recipients", ())] or [read_recipient(file)]
        if not backup_recipients(self._directory):  # or else a schedule may use that file
            identity.write_file(self._directory.path / RECIPIENTS_FILE, "\n".join([*recipients, ""]).encode())
        return recipients

    # --- the daemon ---

    def _arrange_https(self, shared: dict[str, Any], new_port: int | None) -> list[str]:
        """Has a certificate issued, and returns the mount options. An administrator's own http= stays."""
        running = self._running
        chosen = self._chosen
        file = str(self._host_files / "https.pem")
        has_own_address = running.http and running.http_cert != file
        if has_own_address and not new_port:
            if chosen.certificate and (url := self._call("setup.url")):
                login = shlex.join(["aspen", "login", url, "--user", "NAME", "--git", "--system-ca"])
                self.notes["laptops"] = f"`{login}` moves each from the former CA to its system's CAs"
            self._save_choices(certificate="")
            self.notes["HTTPS"] = f"your http={running.http} stays as it is; --https-port PORT replaces it"
            return []
        served = addresses.parse(running.http, listen=True) if running.http else None
        port = new_port or chosen.https_port or shared.get("https_port") or HTTPS_PORT
        where = addresses.PeerAddress(addresses.parse(self._network.listen, listen=True).host, port)
        if served and running.http_cert == file:  # an earlier run has set it up, and its host stays
            moved = where._replace(port=new_port or served.port)
            where = served._replace(port=moved.port)
            if served.host not in ("", "0.0.0.0", "::", moved.host):  # the member's address has changed
                move = shlex.join(["aspen", "restart", "-o", f"http={moved}"])
                self.notes["warning"] = f"HTTPS listens only on {where}; to move it, run `{move}`"
        if not served or served.port != where.port:
            check_listen([str(where)], "`aspen setup --https-port PORT`")
        names = chosen.https_names
        if names is None:
            names = [*(shared.get("https_names") or ())]
        self._save_choices(https_port=where.port, https_names=names, host_name=_host_name(), certificate=file)
        self._call("setup.certify")
        return [f"http={where}", f"http_cert={file}", f"http_key={file}"]

    def _arrange_inotify(self) -> list[str]:
        obstacle = "the mount is read-only" if self._running.read_only else echo.obstacle()
        self.notes["inotify"] = f"off: {obstacle}" if obstacle else "reports the changes of all hosts"
        return [] if obstacle else ["inotify"]

    def _apply(self, words: Sequence[str]) -> None:
        """Has the node run with these remembered options, and under the unit."""
        running = self._running
        changes = [join_options(words)]
        if self._chosen.has_unit and not running.unit:
            self._keep_quorum_for_restart()
            last = last_mount.find(self._directory) or last_mount.LastMount.of(running)
            new_options = tuple(
                word for word in changed_words(last.options, changes) if not word.endswith("=")
            )
            last_mount.write(self._directory, last._replace(options=new_options))
            unit.take_over(running)
        else:
            if not {*words} <= {*running.words}:
                self._keep_quorum_for_restart()
                _, report = replace_daemon(self._directory, changes)
                readiness.print_warnings(report.get("warning", ""))
            if self._chosen.has_unit and running.unit == systemd.service(running.mountpoint):
                unit.enable(running.mountpoint)
        if self._chosen.is_demoted:
            self._change_role("promote")
            self._save_choices(is_demoted=False)
        self._running = running = KeptMount.require(self._directory).options
        by_hand = boot_advice(running).removeprefix("at boot: ")
        self.notes["at boot"] = f"mounted by {running.unit}" if running.unit else f"left to you: {by_hand}"

    def _voters(self) -> dict[int, str]:
        rows = self._call("member.list")["members"]
        return {row["id"]: row["role"] for row in rows if row["role"] in ("voter", "leader")}

    def _keep_quorum_for_restart(self) -> None:
        """Makes the follower among two voters a learner, so that the leader has a quorum while it is down."""
        if len(voters := self._voters()) == 2 and voters.get(self._node) == "voter":
            self._save_choices(is_demoted=True)
            self._change_role("demote")

    @one_act()
    def _change_role(self, act: str) -> None:
        end_s = time.monotonic() + _ROLE_S
        cause = "the role change has not taken effect"
        should_vote = act == "promote"
        while (self._node in self._voters()) != should_vote:
            if time.monotonic() > end_s:
                raise Failure(f"cannot {act} this member: {cause}", advice="repeat this command")
            try:
                self._call("member.change", act=act, member=str(self._node), for_setup=True)
            except errors.AspenError as error:  # it is catching up, or has yet to see its new role
                cause = str(error)
                time.sleep(_LOOK_S)


def _host_name() -> str:
    """Returns this host's name, with its domain if the resolver has one."""
    short = socket.gethostname()
    full = socket.getfqdn()
    return full if full.startswith(f"{short}.") else short


@contextmanager
def _uninterrupted() -> Iterator[None]:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
