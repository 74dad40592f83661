"""`aspen join`: makes this host a member of a cluster, mounts it, and waits until it has caught up.

The join protocol is in `cluster/peers/join.py`. `bootstrap.py` creates the state directory and rolls it back.
"""

import os
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

import click
import trio

from aspenfs import errors
from aspenfs.cli import mount
from aspenfs.cli.cluster.bootstrap import (
    NodeOptions,
    NodePlan,
    StateDirectorySetup,
    mounted_node,
    mountpoint_argument,
    node_options,
)
from aspenfs.cli.cluster.bucket_login import log_in_after_join, log_in_for_backups
from aspenfs.cli.mounts.mount_advice import boot_advice, mount_line
from aspenfs.cli.setup import unit
from aspenfs.cli.setup.command import finish_join, mount_existing, print_notes
from aspenfs.client.connection import ControlClient
from aspenfs.cluster.peers import contacts, tickets
from aspenfs.cluster.peers import settings as peer_settings
from aspenfs.cluster.peers.join import BootstrapPeer, JoinResult
from aspenfs.cluster.peers.join import join as ask_to_join
from aspenfs.cluster.peers.tickets import JoinTicket
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    EXIT_INTERRUPTED,
    Failure,
    failures,
    format_size,
    print_json,
)
from aspenfs.console.progress import ProgressReporter
from aspenfs.console.properties import Property, declare
from aspenfs.console.repeatable import if_missing, skip_if
from aspenfs.daemon.options.last_mount import LastMount
from aspenfs.errors import TicketMalformed
from aspenfs.features.setup.service import choices
from aspenfs.host import user_files
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.limits import LEARNER_LAG_MAX, PEER_BACKOFF_MS_MAX

_ASK_S = 10.0  # in all, while the cluster does not answer: it may be electing a leader
_PATIENCE_S = 60.0  # limit on catching up without any progress
_UNREACHED_S = 30.0  # limit on waiting for the leader to connect after admission
_CONNECT_S = 5.0  # for the last connections, before a voter is reported as unreachable
_LOOK_S = 0.2
# After one of these errors, a retry may succeed.
_TRANSIENT = (errors.PeerUnreachable, errors.NoQuorum, errors.NotLeader, errors.Overloaded, errors.Busy)


@declare(Property.MAKES_NODE, Property.THIS_HOST, Property.ANY_HOST)
@click.command(
    epilog=f"""\b
Examples:
  aspen join aspen1-k7Yc… /mnt/aspen
  aspen join aspen1-k7Yc… /mnt/aspen --listen 192.0.2.8:7420 --name db2
  aspen join aspen1-k7Yc… /mnt/aspen --learner
  aspen join aspen1-k7Yc… --no-mount
  aspen ticket create --quiet | ssh db2 aspen join - /mnt/aspen

\b
It begins as a learner, fetches the state, and becomes a voter by itself when it has caught up; the command
returns then. A host behind NAT needs no setting, but stays a learner if it would weaken the cluster as a
voter. For the next boot the command prints a line for /etc/fstab, which needs the Debian package or
`aspen install-system`;
mount.aspen(8) describes the unit for systemd, and the options that the node remembers.
With --json: {{"cluster", "node", "name", "role", "mountpoint", "state_directory", "listen", "advertise",
"warnings"}}.

{EXIT_CODES_HELP}"""
)
@click.argument("ticket")
@mountpoint_argument
@click.option("--learner", is_flag=True, help="Keep a full copy of the data, but do not vote.")
@click.option(
    "--no-unit", is_flag=True, help="Do not mount under systemd when joining with a --setup ticket."
)
@node_options
@if_missing()
@json_option
@click.pass_obj
def join(
    settings: GlobalOptions,
    ticket: str,
    directory: str,
    learner: bool,
    node: NodeOptions,
    as_json: bool,
    no_unit: bool = False,
) -> None:
    """Make this host a member of the cluster that TICKET is for, and mount it at DIR.

    `aspen ticket create` on a member makes the ticket; `-` reads it from standard input, where no other user
    of this host sees it. A join that fails leaves nothing behind; if it is killed, finish it with the same
    command. If the cluster uses an object store, the node saves this shell's AWS credentials.

    With a ticket of `aspen ticket create --setup` it also does all that `aspen setup` does, and --json has
    that command's fields too. This host then has a key of its own that opens all secrets.
    """
    with failures():
        admission = _from_stdin() if ticket == "-" else tickets.decode(ticket)
        skip_if(
            lambda: _has_joined(admission, node.directory(settings), directory),
            f"this host is already a member of {admission.cluster_name}",
        )
        if admission.sets_up and not directory:
            raise Failure(
                "a --setup ticket needs a mount, so it cannot be used with --no-mount",
                advice="create a ticket without --setup, "
                "and give this member an auto-unseal key with -o unseal=",
            )
        if admission.sets_up and _resume_setup(settings, admission, directory, node, not no_unit, as_json):
            return
        wanted = _plan(settings, admission, directory, node)
        with _JoinReporter(quiet=as_json) as reporter:
            joined = _become_member(wanted, admission, learner, reporter)
            role = _wait_until_caught_up(wanted, joined, learner, reporter)
            members = _members(wanted.directory)
        with ControlClient(str(wanted.directory.control_socket), timeout_s=settings.timeout_s) as client:
            _log_in_to_store(client, _status(wanted.directory) or {})
        result: dict[str, Any] = {}
        notes: Mapping[str, str] = {}
        if admission.sets_up:
            result, notes = finish_join(settings, node, admission.encode(), not no_unit)
    name, listen, advertise, _ = wanted.addressed()
    cluster = joined.identity.name
    mountpoint = wanted.options.mountpoint
    warnings = _warnings(members, name)
    if as_json:
        print_json(
            {
                **result,
                "cluster": cluster,
                "node": joined.identity.node_id,
                "name": name,
                "role": role,
                "mountpoint": mountpoint,
                "state_directory": str(wanted.directory.path),
                "listen": listen,
                "advertise": list(advertise),
                "warnings": warnings,
            }
        )
    else:
        click.echo(f"{cluster} is {wanted.options.place}; this host is {name}, a {role}")
        print_notes(notes)
        if obstacle := (_status(wanted.directory) or {}).get("stays_learner"):
            click.echo(f"  it does not vote for now: {obstacle}")
        if os.geteuid() == 0 and not notes:
            click.echo(f"  {boot_advice(wanted.options)}")
        for warning in warnings:
            click.echo(f"  warning: {warning}")
        namesakes = [row for row in members if row["name"] == name and row.get("state") != "unreachable"]
        if len(namesakes) > 1:  # as with hosts that were cloned from one image
            click.echo(
                f'  another member is called {name} too: to change that, unmount, edit "name" in '
                f"{wanted.directory.path / peer_settings.FILE_NAME}, and mount again"
            )


def _plan(settings: GlobalOptions, ticket: JoinTicket, mountpoint: str, node: NodeOptions) -> NodePlan:
    """Plans the new node. Raises Failure, for example if the state directory has one already."""
    try:
        return NodePlan(settings, ticket.cluster_name, mountpoint, node, joining=True)
    except Failure as failure:
        state = node.directory(settings).path
        existing = identity.read(state) if failure.name == "AlreadyExists" else None
        if existing and existing.name == ticket.cluster_name and existing.cluster_id != ticket.cluster_id:
            # The usual advice is to mount that node, which would revive the cluster from before a restore.
            failure.advice = (
                "the ticket is for another cluster of that name, such as a restored one: "
                f"stop this node, move {state} away, and repeat the command"
            )
        raise


def _has_joined(ticket: JoinTicket, directory: StateDirectory, mountpoint: str) -> bool:
    node = mounted_node(directory, mountpoint)
    if node is None or node.cluster_id != ticket.cluster_id:
        return False
    with ControlClient(str(directory.control_socket)) as client:
        is_member = any(row["state"] == "here" for row in client.call("member.list").result["members"])
    return is_member and (not ticket.sets_up or choices.is_finished(directory.path))


def _resume_setup(
    settings: GlobalOptions,
    ticket: JoinTicket,
    mountpoint: str,
    node: NodeOptions,
    has_unit: bool,
    as_json: bool,
) -> bool:
    """Finishes the setup of a host that has joined already. Returns False if it has yet to join."""
    directory = node.directory(settings)
    if has_unit:  # also before a first join, which should not begin if the setup would fail
        unit.check(ticket.cluster_name, directory)
    existing = identity.read(directory.path)
    if existing is None or existing.cluster_id != ticket.cluster_id:
        return False
    with ProgressReporter(quiet=as_json) as reporter:
        reporter.say("mounting; `aspen status` shows what it waits for")
        mount_existing(directory, existing.name, mountpoint, node, has_unit)
    with ControlClient(str(directory.control_socket), timeout_s=settings.timeout_s) as client:
        _log_in_to_store(client, client.call("status").result)
    result, notes = finish_join(settings, node, ticket.encode(), has_unit)
    if as_json:
        print_json({**result, "node": existing.node_id})
    else:
        click.echo(f"{existing.name} is mounted at {result['mountpoint']}; this host had joined already")
        print_notes(notes)
    return True


def _log_in_to_store(client: ControlClient, status: Mapping[str, Any]) -> None:
    for cause in log_in_after_join(client, status):
        click.echo(f"this host is a member, but cannot use the object store: {cause}", err=True)
    if cause := log_in_for_backups(client):
        click.echo(f"this host is a member, but cannot take the continuous backups: {cause}", err=True)


def _from_stdin() -> JoinTicket:
    """Reads a ticket from standard input, up to its last line, since the writer may keep the pipe open."""
    source = b""
    while True:
        line = sys.stdin.buffer.readline(tickets.TEXT_BYTES_MAX)
        source += line
        text = user_files.decode(source, "standard input")
        try:
            return tickets.decode(text)
        except TicketMalformed:
            has_ended = not line or (sys.stdin.isatty() and not line.strip())
            if has_ended or len(source) > tickets.TEXT_BYTES_MAX:
                raise


def _become_member(
    wanted: NodePlan, ticket: JoinTicket, learner: bool, reporter: _JoinReporter
) -> JoinResult:
    """Joins the cluster, creates the state directory and mounts it. The node may still be far behind."""
    reporter.say(f"asking {ticket.cluster_name} to admit this host")
    with StateDirectorySetup(wanted.directory) as making:
        joined = trio.run(request_admission, wanted, ticket, learner)
        making.keep()  # admitted: a rollback would leave the cluster with a member that never responds
        making.hand_over()
        step = "mounting" if wanted.options.mountpoint else "starting"
        reporter.say(f"admitted as node {joined.identity.node_id}; {step}")
        try:
            wanted.mount(_MountMonitor(wanted, reporter))
        except Failure as failure:
            again = mount_line(joined.identity.name, wanted.directory, like=LastMount.of(wanted.options))
            failure.advice = (
                f"this host is already a member: {again} tries again; to cancel the join, run aspen member "
                f"remove {joined.identity.node_id} on another member and delete {wanted.directory.path}"
            )
            raise
    return joined


async def request_admission(wanted: NodePlan, ticket: JoinTicket, learner: bool) -> JoinResult:
    """Requests admission, retrying transient errors for _ASK_S. The cluster recognizes a repeated request."""

    def save(members: dict[int, BootstrapPeer]) -> None:
        peer_settings.write(wanted.directory.path, wanted.settings)
        contacts.write(wanted.directory.path, members)

    end = trio.current_time() + _ASK_S
    while True:
        try:
            return await ask_to_join(
                ticket,
                wanted.directory.path,
                wanted.settings.name,
                wanted.addressed().advertise,
                SystemClock(),
                SystemEntropy(),
                promote=not learner,
                save=save,
            )
        except _TRANSIENT:
            if trio.current_time() > end:
                raise
        await trio.sleep(PEER_BACKOFF_MS_MAX / 1000)


def _wait_until_caught_up(
    wanted: NodePlan, joined: JoinResult, learner: bool, reporter: _JoinReporter
) -> str:
    """Waits until the node has caught up, and returns its role. Raises Failure if progress stalls."""
    last_row: Any = None
    since = time.monotonic()
    while True:
        try:
            row = _show_status(wanted, reporter)
        except KeyboardInterrupt:
            click.echo("this host is a member, and mounted; it catches up by itself", err=True)
            sys.exit(EXIT_INTERRUPTED)
        if row is not None and _is_caught_up(row, learner or _stays_learner(wanted.directory)):
            return str(row["role"])
        if row != last_row:
            last_row = row
            since = time.monotonic()
        if time.monotonic() - since > _PATIENCE_S:
            raise Failure(
                f"this host is a member (node {joined.identity.node_id}) and mounted, but is not catching up",
                advice="it keeps trying in the background: aspen status shows what it is waiting for",
            )
        time.sleep(_LOOK_S)


def _is_caught_up(row: Mapping[str, Any], learner: bool) -> bool:
    if learner:
        return bool(row["role"] == "learner" and row["lag"] is not None and row["lag"] <= LEARNER_LAG_MAX)
    return row["role"] in ("voter", "leader")


def _stays_learner(directory: StateDirectory) -> bool:
    return "stays_learner" in (_status(directory) or {})


def await_warnings(directory: StateDirectory, learner: bool) -> list[str]:
    """Returns the warnings about a join that another process makes. It waits for that without a limit."""
    while True:
        row = _own_row(_status(directory) or {})
        if row is not None and _is_caught_up(row, learner or _stays_learner(directory)):
            return _warnings(_members(directory), row["name"])
        time.sleep(_LOOK_S)


def _members(directory: StateDirectory) -> Sequence[Mapping[str, Any]]:
    """Returns the rows of the members, once this node has had the time to connect to all voters."""
    end = time.monotonic() + _CONNECT_S
    while True:
        rows: Sequence[Mapping[str, Any]] = (_status(directory) or {}).get("members", ())
        if time.monotonic() > end or not any(map(_is_absent_voter, rows)):
            return rows
        time.sleep(_LOOK_S)


def _is_absent_voter(row: Mapping[str, Any]) -> bool:
    return row.get("state") == "unreachable" and row["role"] in ("voter", "leader")


def _warnings(members: Sequence[Mapping[str, Any]], name: str) -> list[str]:
    """Returns why the cluster survives fewer failures than its new number of hosts suggests."""
    voters = [row for row in members if row.get("role") in ("voter", "leader")]
    absent = [*filter(_is_absent_voter, voters)]
    quorum = len(voters) // 2 + 1
    spare = len(voters) - len(absent) - quorum
    survives = f"the cluster survives the failure of {spare if spare > 0 else 'none'} of the"
    warnings = []
    for row in absent:
        article = "another" if row["name"] == name else "the"  # such as this host's former self
        warnings.append(
            f"{article} voter {row['name']} is unreachable, and {survives} running voters; "
            f"if it is gone for good, run `aspen member remove {row['id']}`"
        )
    if not absent and len(voters) == 2:
        warnings.append("with two voters, the failure of either stops the cluster: add a third host")
    return warnings


class _MountMonitor:
    """Shows the progress while the mount waits for the leader to connect and deliver the first state.

    Raises Refused if no leader has reached this host within _UNREACHED_S.
    """

    def __init__(self, wanted: NodePlan, reporter: _JoinReporter) -> None:
        self._wanted = wanted
        self._reporter = reporter
        self._since: float | None = None  # when the daemon first responded
        self._reached = False

    def __call__(self) -> None:
        status = _status(self._wanted.directory)
        if status is None:
            return
        _show(status, self._reporter)
        self._reached = self._reached or bool(status.get("leader") or status.get("snapshot"))
        now = time.monotonic()
        self._since = self._since or now
        if not self._reached and now - self._since > _UNREACHED_S:
            where = " ".join(self._wanted.settings.advertise)
            raise mount.Refused(
                mount.ExitCode.MOUNT_FAILED,
                f"no leader has reached this host in {_UNREACHED_S:g} s: the daemon was stopped. The other "
                f"members try to reach it at {where}; if its address is different, mount it with -o "
                "advertise=HOST:PORT; otherwise "
                "check the firewall, and run aspen status on another member",
            )


def _status(directory: StateDirectory) -> Mapping[str, Any] | None:
    """Returns the new node's status, or None if it does not respond yet."""
    try:
        with ControlClient(str(directory.control_socket), timeout_s=5) as client:
            status: Mapping[str, Any] = client.call("status").result
    except errors.ControlError:
        return None
    return status


def _show_status(wanted: NodePlan, reporter: _JoinReporter) -> dict[str, Any] | None:
    """Displays the new node's progress and returns its member row, or None if that is not available yet."""
    status = _status(wanted.directory)
    return _show(status, reporter) if status is not None else None


def _show(status: Mapping[str, Any], reporter: _JoinReporter) -> dict[str, Any] | None:
    """Displays the progress in `status`, and returns this node's member row, if any.

    While chunks are missing, the row gets the field `copied_bytes`. A learner is promoted only once it has
    them all, and nothing else in its row changes meanwhile. Their count is no measure of progress, since the
    node queues only a part of them at a time.
    """
    row = _own_row(status)
    figures = status.get("figures", {})
    if row is not None and figures.get("blobs_missing"):
        row = row | {"copied_bytes": figures.get("blob_live_bytes", 0)}
    reporter.show(row, status.get("snapshot"))
    return row


def _own_row(status: Mapping[str, Any]) -> dict[str, Any] | None:
    return next((row for row in status.get("members", ()) if row.get("state") == "here"), None)


class _JoinReporter(ProgressReporter):
    """Displays the progress of a new member: the state transfer, the chunks of files, and the log."""

    def show(self, row: Mapping[str, Any] | None, transfer: Mapping[str, Any] | None) -> None:
        if transfer:
            self.say("fetching the state", transfer["bytes"], max(transfer["bytes"], transfer["bytes_total"]))
        elif row is not None and row["role"] in ("voter", "leader"):
            self.say("caught up: this host is a voter now")
        elif row is not None and "copied_bytes" in row:
            self.say("copying the contents of files", detail=f"({format_size(row['copied_bytes'])} so far)")
        elif row is not None and row["lag"] is not None:
            behind = row["lag"]
            if self.bar is not None and behind:
                self.say(f"catching up: {behind:,} entries behind")
            else:
                self.say("catching up")
