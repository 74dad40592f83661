"""`aspen kv lease`: grants, renews, revokes and lists leases."""

import time

import click

from aspenfs.client import leases
from aspenfs.console.amounts import Duration
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import failures, flush, print_bytes, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.errors import LeaseNotFound, Unreachable
from aspenfs.features.kv.cli.kv import POSITIVE
from aspenfs.limits import LEASE_TTL_MS_MAX

TTL = Duration("ttl", allows_zero=False, ms_max=LEASE_TTL_MS_MAX)


@click.group(
    epilog="""\b
Try:
  lease=$(aspen kv lease grant 30s)
  aspen kv put service/web/a 10.0.0.1:80 --lease "$lease"
  aspen kv lease keepalive "$lease"     as long as this runs, the key stays
"""
)
def lease() -> None:
    """Keys with a TTL: they are deleted when their lease expires or is revoked.

    A lease expires when its TTL has passed without a keepalive. Time in which the
    cluster has no leader does not count.
    """


@lease.command(
    epilog="""\b
Examples:
  aspen kv lease grant 30s
  aspen kv lease grant 7d --id 4711
"""
)
@click.argument("ttl", type=TTL)
@click.option("--id", "lease_id", type=POSITIVE, help="Use this lease id.  [default: random]")
@json_option
@click.pass_obj
def grant(settings: GlobalOptions, ttl: int, lease_id: int | None, as_json: bool) -> None:
    """Grant a lease for TTL (30, 30s, 500ms, 5m, 1h, 7d) and print its id."""
    with failures(), settings.client() as client:
        granted = leases.grant(client, ttl, lease_id)
        if as_json:
            print_json({"lease": granted, "ttl_ms": ttl})
        else:
            print_bytes([b"%d\n" % granted])
        flush()


@declare(Property.DESTRUCTIVE)
@lease.command()
@click.argument("lease_id", metavar="ID", type=POSITIVE)
@json_option
@click.pass_obj
def revoke(settings: GlobalOptions, lease_id: int, as_json: bool) -> None:
    """Revoke the lease ID now and delete its keys."""
    with failures(), settings.client() as client:
        try:
            client.call("lease.revoke", lease=lease_id)
        except LeaseNotFound:
            if not client.repeated:  # otherwise the first attempt may have revoked it
                raise
        if as_json:
            print_json({"revoked": lease_id})
            flush()


@lease.command(
    epilog="""\b
Examples:
  aspen kv lease keepalive 4711             until interrupted
  aspen kv lease keepalive --once 4711
"""
)
@click.argument("lease_id", metavar="ID", type=POSITIVE)
@click.option("--once", is_flag=True, help="Renew the lease once and exit.")
@json_option
@click.pass_obj
def keepalive(settings: GlobalOptions, lease_id: int, once: bool, as_json: bool) -> None:
    """Keep the lease ID alive: renew it three times per TTL, until interrupted.

    Without --once it waits through outages and restarts of the daemon. Exit code 1: the lease is lost.
    """

    def report(error: Exception) -> None:
        cause = "the daemon is not responding" if isinstance(error, Unreachable) else error
        click.echo(f"aspen: lease {lease_id} is not renewed: {cause}; trying again", err=True)

    with failures(), settings.client() as client:
        while True:
            ttl_ms = (
                leases.renew(client, lease_id) if once else leases.renew_patiently(client, lease_id, report)
            )
            if as_json:
                print_json({"lease": lease_id, "ttl_ms": ttl_ms})
            else:
                print_bytes([f"lease {lease_id} has {ttl_ms / 1000:.12g} s from now\n".encode()])
            flush()
            if once:
                return
            time.sleep(ttl_ms / 1000 / leases.RENEWALS_PER_TTL)


@lease.command("list")
@json_option
@click.pass_obj
def list_(settings: GlobalOptions, as_json: bool) -> None:
    """List all leases with the time that they have left."""
    with failures(), settings.client() as client:
        leases = [lease for page in client.call("lease.list").items for lease in page]
        if not as_json:
            print_bytes([f"{'LEASE':>20}  {'TTL':>10}  {'LEFT':>10}\n".encode()])
        for lease_id, ttl_ms, left_ms in leases:
            if as_json:
                print_json({"lease": lease_id, "ttl_ms": ttl_ms, "remaining_ms": left_ms})
            else:
                print_bytes([f"{lease_id:>20}  {ttl_ms / 1000:>9.12g}s  {left_ms / 1000:>9.12g}s\n".encode()])
        flush()
