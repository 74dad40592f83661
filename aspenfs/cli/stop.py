"""`aspen stop`: ends the daemon in order, also that of a member without a mount."""

import shlex

import click

from aspenfs.cli.keeper_client import KeptMount
from aspenfs.cli.mount_advice import mount_line
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures
from aspenfs.console.properties import Property, declare
from aspenfs.daemon import waiting_record


@declare(Property.DESTRUCTIVE)
@click.command(epilog=EXIT_CODES_HELP)
@click.pass_obj
def stop(settings: GlobalOptions) -> None:
    """Stop this member, and wait until everything is on disk. A leader first hands over to another member.

    It also removes the mount, and files that are still open there then give ENOTCONN. umount(8) refuses
    while they are open.
    """
    directory = settings.directory
    with failures():
        kept_mount = KeptMount.require(directory)
        if kept_mount.options.unit:
            advice = shlex.join(["systemctl", "stop", kept_mount.options.unit])
            raise Failure("systemd runs this member, so nothing was stopped", advice=advice)
        if kept_mount.options.client:
            advice = shlex.join(["umount", kept_mount.options.mountpoint])
            raise Failure("this is a client, so nothing was stopped", advice=advice)
        cause = kept_mount.stop()
    again = f"to start it again: {mount_line(kept_mount.options.name, directory)}"
    if cause:
        raise Failure(
            f"the daemon did not stop cleanly, so unsynced writes may be lost: {cause}",
            advice=f"see {directory.log}; {again}",
        )
    if (waiting := waiting_record.read(directory.path)) is not None:
        click.echo(
            f"warning: there was no quorum, so these files may lack their last writes: {waiting}", err=True
        )
    click.echo(f"this member has stopped; {again}")
