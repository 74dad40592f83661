"""`aspen init`: creates and mounts a new single-node cluster, which other hosts can join."""

import os
import shlex

import click

from aspenfs import errors
from aspenfs.cli.cluster import bucket_login
from aspenfs.cli.cluster.bootstrap import (
    NodeOptions,
    NodePlan,
    mounted_node,
    mountpoint_argument,
    node_options,
)
from aspenfs.cli.cluster.ticket import warn_of_loopback_names
from aspenfs.cli.mounts.mount_advice import boot_advice
from aspenfs.client.connection import ControlClient
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures, print_json
from aspenfs.console.progress import ProgressReporter
from aspenfs.console.properties import Property, declare
from aspenfs.console.repeatable import if_missing, skip_if


@declare(Property.MAKES_NODE, Property.ANY_HOST)
@click.command(
    epilog=f"""\b
Examples:
  aspen init demo /mnt/aspen
  aspen init demo --no-mount
  aspen init demo /mnt/aspen --listen 192.0.2.7:7420
  aspen init demo /mnt/aspen --advertise db1.example.net --advertise 192.0.2.7
  aspen init demo /mnt/aspen --chunks s3://storage/demo -o cache_bytes=20G,upload=through

\b
Then, for each further host:
  aspen ticket create          here: it prints the line to run there

\b
For the next boot it prints a line for /etc/fstab, which needs the Debian package or
`aspen install-system`; mount.aspen(8)
describes the unit for systemd, and the options that the node remembers.
With --json: {{"cluster", "cluster_id", "node", "name", "mountpoint", "state_directory", "listen",
"advertise"}}.

{EXIT_CODES_HELP}"""
)
@click.argument("cluster", metavar="NAME")
@mountpoint_argument
@click.option(
    "--chunks",
    metavar="s3://BUCKET/PREFIX",
    help="Keep the bytes of files in this object store: "
    "see aspen chunks --help. -o upload= and cache_bytes= become the cluster's settings.",
)
@node_options
@if_missing()
@json_option
@click.pass_obj
def init(
    settings: GlobalOptions,
    cluster: str,
    directory: str,
    chunks: str | None,
    node: NodeOptions,
    as_json: bool,
) -> None:
    """Make the cluster NAME, with this host as its first node, and mount it at DIR.

    The cluster gets a certificate authority of its own, by which its nodes know each other. One node
    is a cluster already: what is written is on this disk, and others can join at any time.
    `aspen setup` also arranges the boot, the secrets and HTTPS.
    """

    def is_running() -> bool:
        mounted = mounted_node(node.directory(settings), directory)
        return mounted is not None and mounted.name == cluster

    with failures():
        place = f"mounted at {directory}" if directory else "running"
        skip_if(is_running, f"{cluster} is {place} already")
        wanted = NodePlan(settings, cluster, directory, node)
        # As options of this node, the two would override a later `aspen chunks set`.
        options = wanted.options.without("upload", "cache_bytes") if chunks else wanted.options
        if chunks is not None:
            with ProgressReporter(quiet=as_json) as reporter:
                reporter.say(f"trying {bucket_login.located(chunks)}")
                bucket_login.vet(chunks)
        first_node = wanted.create(options)
        if chunks is not None:
            _use_store(wanted, chunks, settings.timeout_s)
    name, listen, advertise, _ = wanted.addressed()
    warn_of_loopback_names(listen, advertise)
    if as_json:
        print_json(
            {
                "cluster": first_node.name,
                "cluster_id": first_node.cluster_id.hex(),
                "node": first_node.node_id,
                "name": name,
                "mountpoint": wanted.options.mountpoint,
                "state_directory": str(wanted.directory.path),
                "listen": listen,
                "advertise": list(advertise),
            }
        )
        return
    click.echo(f"{first_node.name} is {wanted.options.place}; this host is its only node, {name}")
    click.echo(f"  listens on {listen}, is found at {', '.join(advertise)}; state in {wanted.directory.path}")
    if chunks is not None:
        click.echo(f"  chunks in {chunks}; only this cluster and its backups have their key: aspen backup")
    if listen.startswith("*") and not wanted.settings.is_reachable:
        click.echo("  no other host finds it there; it takes an address on a network as soon as it has one")
    click.echo("  more nodes: aspen ticket create")
    if os.geteuid() == 0:
        click.echo(f"  {boot_advice(options)}")


def _use_store(wanted: NodePlan, url: str, timeout_s: float) -> None:
    chosen = {"upload": wanted.options.upload, "cache_bytes": wanted.options.cache_bytes}
    try:
        with ControlClient(str(wanted.directory.control_socket), timeout_s=timeout_s) as client:
            client.call("chunks.set", **{name: value for name, value in chosen.items() if value})
            client.call("chunks.move", **bucket_login.access(url))
    except errors.AspenError as error:
        advice = (
            f"the cluster is mounted, with chunks on this disk; "
            f"`aspen chunks move {shlex.quote(url)}` tries again"
        )
        raise Failure(str(error), advice=advice, name=type(error).__name__) from error
