"""Reads and replaces the cluster's recipients of backups (`backup/recipients.py`), for the commands."""

from contextlib import suppress

import click

from aspenfs import errors
from aspenfs.cli.cluster.bucket_login import has_continuous_backups
from aspenfs.client.connection import ControlClient
from aspenfs.console.options import GlobalOptions


def read(settings: GlobalOptions, *, stale: bool = False) -> list[str]:
    """Returns the recipients for a new schedule. Without `stale` it needs a quorum."""
    with settings.client() as client:
        return list(client.call("backup.recipients", stale=stale).result)


def replace(settings: GlobalOptions, recipients: list[str]) -> None:
    """Makes these the cluster's recipients, and says so if it had others."""
    former = read(settings)
    with settings.client() as client:
        client.call("backup.recipients", recipients=",".join(recipients))
        if former not in ([], recipients):
            announce(client, recipients, uploads_all=has_continuous_backups(client))


def announce(client: ControlClient, recipients: list[str], *, uploads_all: bool) -> None:
    """Says what follows from new recipients of the cluster, and passes them on to `aspen setup`."""
    click.echo("aspen: new schedules now use this key; keep the former one for older backups", err=True)
    if uploads_all:
        click.echo(
            "aspen: warning: continuous backups now upload all data again, for the new key; the earlier "
            "restore points keep their parts until they expire, so the bucket holds it twice for 14 days",
            err=True,
        )
    # `aspen join` reads the sealed copy when it sets a host up. The next ticket updates it too.
    with suppress(errors.AspenError):
        if client.call("setup.shared").result:
            client.call("setup.shared", backup_recipients=recipients)
