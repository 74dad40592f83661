"""`aspen stop`: ends the daemon in order, also that of a member without a mount."""

import shlex

import click

from aspenfs.cli.mounts.keeper_client import KeptMount
from aspenfs.cli.mounts.mount_advice import mount_line
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures
from aspenfs.console.properties import Property, declare
from aspenfs.daemon.mount.unsaved_folder import UnsavedFolder, folder_of, target_of
from aspenfs.daemon.waiting_record import FileList, printable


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
    folder = UnsavedFolder(folder_of(directory.path))
    if targets := sorted({printable(target_of(file.stem)) for file in folder.scan()}):
        cause = f"writes to these files were not stored, and are kept in {folder.path}: {FileList(targets)}"
        click.echo(f"warning: {cause}", err=True)
    click.echo(f"this member has stopped; {again}")
