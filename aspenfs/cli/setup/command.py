"""`aspen setup`: collects the choices, creates or mounts the node, and prints what `steps.py` has done."""

import os
import shlex
import sys
import textwrap
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from aspenfs import errors
from aspenfs.cli.cluster.bootstrap import NodeOptions, NodePlan, check_listen, mounted_node, node_options
from aspenfs.cli.cluster.ticket import warn_of_loopback_names
from aspenfs.cli.mounts.keeper_client import KeptMount
from aspenfs.cli.setup import keys_file, unit
from aspenfs.cli.setup.steps import HTTPS_PORT, TRADE, HostSetup, ensure_mounted
from aspenfs.cluster.peers import addresses
from aspenfs.cluster.peers import settings as peer_settings
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.repeatable import if_missing, skip_if
from aspenfs.daemon.options import last_mount
from aspenfs.daemon.options.mount_options import given_options, join_options
from aspenfs.features.access.core.seal.keyring import check_shares
from aspenfs.features.access.core.system.engine import SHARES, THRESHOLD
from aspenfs.features.setup.service import choices
from aspenfs.features.setup.service.choices import Choices
from aspenfs.host import presence
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import StateDirectory


@declare(Property.THIS_HOST, Property.ANY_HOST)
@click.command(
    epilog=f"""\b
Examples:
  aspen setup                                  asks; later, repeats the last run
  aspen setup demo /mnt/aspen --yes --https-name aspen.example.org
  aspen setup demo /mnt/aspen --keys keys.txt  after `aspen restore`

\b
With --json: {{"cluster", "name", "mountpoint", "state_directory", "unit", "unseal_file", "url",
"ca_fingerprint", "keys_file", "backup_recipients"}}.

{EXIT_CODES_HELP}"""
)
@click.argument("cluster", metavar="[NAME]", required=False)
@click.argument("mountpoint", metavar="[DIR]", required=False)
@click.option(
    "--keys",
    type=click.Path(dir_okay=False),
    help="The new file for the key shares and the backup key. If the secrets exist and are sealed, the key "
    "shares are read from it.  [default: ~/NAME-keys.txt]",
)
@click.option("--shares", type=int, help=f"The number of key shares.  [default: {SHARES}]")
@click.option(
    "--threshold", type=int, help=f"The number of key shares needed to unseal.  [default: {THRESHOLD}]"
)
@click.option(
    "--unseal-at-boot/--no-unseal-at-boot",
    "unseals",
    default=None,
    help="Keep an auto-unseal key on this host, so that it unseals without key shares.  [default: yes]",
)
@click.option(
    "--https-name",
    "https_names",
    metavar="HOST",
    multiple=True,
    help="Add this name to the certificate, besides the host's own name and addresses. "
    "It also applies to hosts that join later.",
)
@click.option(
    "--https-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help=f"The HTTPS port, on the same interfaces as --listen.  [default: {HTTPS_PORT}]",
)
@click.option("--unit/--no-unit", "has_unit", default=None, help="Mount under systemd.  [default: yes]")
@click.option("-y", "--yes", is_flag=True, help="Do not prompt; use the defaults.")
@node_options
@if_missing()
@json_option
@click.pass_obj
def setup(
    settings: GlobalOptions,
    /,
    cluster: str | None,
    mountpoint: str | None,
    https_port: int | None,
    yes: bool,
    node: NodeOptions,
    as_json: bool,
    **flags: Any,
) -> None:
    """Set this host up for production, with the cluster NAME mounted at DIR.

    It creates the cluster unless this host has a node already. It mounts under a systemd unit, initializes
    the secrets, arranges unsealing at boot, serves HTTPS with a certificate that renews itself, and turns
    inotify on. The shares and the key of the backups go into one file, which you then move off the host.
    A cluster that it creates has POSIX ACLs, unless you pass `-o noacl`.

    Repeat it after an interruption, or to change a choice. It never replaces the shares or the backup key.
    """
    with failures():
        # The command can be repeated, so each choice comes from the command line, else from what an earlier
        # run has left, and only then from a question. The checks come next, before a node is created or
        # mounted. `HostSetup` does the rest on the running node.
        directory = node.directory(settings)
        existing = identity.read(directory.path)
        before = choices.read(directory.path)
        given_flags = {name: value for name, value in flags.items() if value not in (None, ())}
        asks = before is None and not (yes or as_json) and sys.stdin.isatty()
        last = last_mount.find(directory)
        cluster = cluster or _cluster_name(existing, asks)
        mountpoint = _mountpoint(mountpoint, last, directory, asks)
        if existing and existing.name != cluster:
            advice = "specify that name, or another --state-dir"
            raise Failure(f"{directory.path} holds the cluster {existing.name!r}", advice=advice)
        skip_if(
            lambda: choices.is_finished(directory.path) and mounted_node(directory, mountpoint),
            "this host is already set up",
        )

        def check_keys(file: str) -> None:
            if existing is None:
                keys_file.check_new(Path(file).absolute(), mountpoint, directory.path)

        chosen = _chosen(_with_options(before, node), given_flags, cluster, asks, check_keys)
        if chosen.has_unit:
            unit.check(cluster, directory)
        check_keys(chosen.keys)
        if existing is None:
            NodePlan(settings, cluster, mountpoint, node).create()
        mount_existing(directory, cluster, mountpoint, node, chosen.has_unit)
        steps = HostSetup(directory, settings.timeout_s, chosen)
        result = steps.run(new_port=https_port)
    if as_json:
        print_json(result)
        return
    _print_result(cluster, result, steps.notes, chosen)


def _cluster_name(existing: identity.NodeIdentity | None, asks: bool) -> str:
    if existing is not None:
        return existing.name
    return _answer("Name of the cluster", "aspen", asks, identity.check_name)


def _mountpoint(
    given: str | None, last: last_mount.LastMount | None, directory: StateDirectory, asks: bool
) -> str:
    # A member that last ran without a mount can get one, but only if it is stopped and DIR is given.
    had_no_mount = last is not None and not last.mountpoint
    if had_no_mount and (not given or KeptMount.find(directory)):
        advice = "run `aspen stop`, and then `aspen setup NAME DIR`"
        raise Failure("this member has no mount, and `aspen setup` needs one", advice=advice)
    if given:
        return given
    return last.mountpoint if last else _answer("Mountpoint", "/mnt/aspen", asks)


def _print_result(cluster: str, result: Mapping[str, Any], notes: Mapping[str, str], chosen: Choices) -> None:
    click.echo(f"{cluster} is mounted at {result['mountpoint']}; this host is {result['name']}")
    print_notes(notes)
    click.echo(
        "\nNext:\n"
        "  aspen files keep               shows the history, in which any user can undo mistakes\n"
        "  aspen backup continuous s3://BUCKET/PREFIX\n"
        "                                 without a bucket: aspen backup schedule DIR\n"
        "  aspen ticket create --setup    for each further host\n"
        "  aspen account add NAME         for each person; --admin for an administrator\n"
        "  aspen snapshot schedule daily=7\n"
        "  aspen trash keep 7d            also keeps files that lasted less than a minute"
    )
    if os.geteuid() == 0:
        click.echo(
            f"  install -d -o USER {shlex.quote(result['mountpoint'])}/files/USER\n"
            "                                 gives a user a folder; at first only root may write to files/"
        )
    if result["keys_file"]:
        click.echo(f"\nMove {chosen.keys} to a safe place off this host.")
        click.echo(keys_file.describe(Path(chosen.keys), result["backup_recipients"]))


def mount_existing(
    directory: StateDirectory, cluster: str, mountpoint: str, node: NodeOptions, has_unit: bool
) -> None:
    _arrange_network(directory, node)
    ensure_mounted(directory, cluster, os.path.abspath(mountpoint), node.mount_options, has_unit)


def finish_join(
    settings: GlobalOptions, node: NodeOptions, ticket: str, has_unit: bool
) -> tuple[dict[str, Any], Mapping[str, str]]:
    """Sets up a mounted node that has joined with `ticket`. Returns the fields for --json, and notes."""
    directory = node.directory(settings)
    chosen = _with_options(choices.read(directory.path), node)._replace(has_unit=has_unit)
    steps = HostSetup(directory, settings.timeout_s, chosen)
    return steps.run(ticket), steps.notes


def print_notes(notes: Mapping[str, str]) -> None:
    for topic, text in notes.items():
        if topic == "at boot":  # it may have a line for fstab, which must stay whole
            lines = [text]
        else:
            lines = textwrap.wrap(text, 98, break_long_words=False, break_on_hyphens=False)
        click.echo(f"  {topic:9}" + f"\n{'':11}".join(lines))


def _with_options(before: Choices | None, node: NodeOptions) -> Choices:
    """Returns the former choices, or the defaults, with what -o says about inotify."""
    chosen = before or Choices()
    return chosen._replace(inotify=given_options(node.mount_options).get("inotify", chosen.inotify))


def _answer(
    question: str, default: str, asks: bool, check: Callable[[str], object] = lambda answer: None
) -> str:
    """Asks until `check` accepts the answer."""
    if not asks:
        raise click.UsageError("specify the cluster's name and a mountpoint: aspen setup NAME DIR")
    while True:
        answer = os.path.expanduser(str(click.prompt(question, default)).strip())
        try:
            check(answer)
            return answer
        except (errors.InvalidArgument, Failure) as error:
            click.echo(f"  {error}", err=True)


def _chosen(
    before: Choices, given: Mapping[str, Any], cluster: str, asks: bool, check_keys: Callable[[str], None]
) -> Choices:
    """Returns the former choices with the flags and the answers. Raises InvalidArgument or Failure."""
    chosen = before._replace(**given)
    keys = chosen.keys or os.path.expanduser(f"~/{cluster}-keys.txt")
    if asks and "https_names" not in given:
        question = "DNS names for HTTPS, besides this host's name and addresses"
        answer = _answer(question, "", asks, lambda text: _host_names(text.replace(",", " ").split()))
        chosen = chosen._replace(https_names=answer.replace(",", " ").split() or None)
    if asks and "unseals" not in given:
        click.echo(f"An auto-unseal key on this host can unseal the secrets at boot.\nThen {TRADE}.")
        chosen = chosen._replace(unseals=click.confirm("Unseal at boot?", default=True))
    if asks and "keys" not in given:
        keys = _answer("File for the key shares and the backup key", keys, asks, check_keys)
    if keys == "-":
        raise click.UsageError("--keys must be a regular file, because a repeated run reads it")
    keys = os.path.abspath(keys)
    if before.is_initializing and keys != before.keys and any(map(presence.exists, (keys, before.keys))):
        advice = f"repeat this command with --keys {before.keys}"
        raise Failure("an interrupted run used a different file for the key shares", advice=advice)
    shares = SHARES if chosen.shares is None else chosen.shares
    threshold = min(THRESHOLD, shares) if chosen.threshold is None else chosen.threshold
    check_shares(shares, threshold)
    return chosen._replace(keys=keys, https_names=chosen.https_names and _host_names(chosen.https_names))


def _host_names(texts: Sequence[str]) -> list[str]:
    for text in filter(None, texts):
        with suppress(errors.InvalidArgument):
            if addresses.parse_tcp(text).host == text:
                continue
        raise errors.InvalidArgument(
            f"{text}: give one DNS name in ASCII or an IP address, without a port or a wildcard"
        )
    return [*filter(None, texts)]


def _arrange_network(directory: StateDirectory, node: NodeOptions) -> None:
    """Gives a node without a network its addresses. Raises Failure if it has others than those of `node`."""
    last = last_mount.find(directory)
    options = given_options([join_options(last.options if last else ()), *node.mount_options])
    network = peer_settings.effective(directory.path, options.get("listen"), options.get("advertise", ()))
    wanted = peer_settings.decide(node.node_name or "", node.listen or "", node.advertise)
    if network is None:
        check_listen(wanted.listeners)
        peer_settings.write(directory.path, wanted)
        network = wanted
    for name, flag in {"name": node.node_name, "listen": node.listen, "advertise": node.advertise}.items():
        if flag and getattr(wanted, name) != getattr(network, name):
            advice = f"leave --{name} out, or change it in {directory.path / peer_settings.FILE_NAME}"
            raise Failure(f"this node was created with a different --{name}", advice=advice)
    warn_of_loopback_names(network.listen, network.advertise)
