"""`aspen whoami`: as whom, and where, the commands for secrets and git act."""

import os
import pwd

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import print_json
from aspenfs.console.properties import Property, declare
from aspenfs.features.access.cli.login import login
from aspenfs.features.access.cli.requests import prefers_login


@declare(Property.FOR_USERS, Property.BY_LOGIN)
@click.command()
@json_option
@click.pass_obj
def whoami(settings: GlobalOptions, as_json: bool) -> None:
    """Show the identity that commands for secrets and git use: your login, or your Unix user on a member."""
    if prefers_login(settings) or not settings.means_node:
        click.get_current_context().invoke(login, status=True, as_json=as_json)
        return
    uid = os.geteuid()
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        name = str(uid)
    if as_json:
        print_json({"address": None, "name": name, "uid": uid})
    else:
        click.echo(f"{name} (uid {uid}), at this host's member and without a login")
