"""`aspen forge sshd`: lets one account of this host serve git over SSH, and prints the lines for sshd."""

import os
import pwd
import re
import stat
import sys
from pathlib import Path
from typing import Final

import click

from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import EXIT_CODES_HELP, Failure
from aspenfs.console.properties import Property, declare
from aspenfs.features.forge.cli.forge import ask
from aspenfs.host.installation import installed

_PACKAGE_PYTHON: Final = "/usr/lib/aspenfs/current/bin/python"  # a build's own path ends at the next upgrade
_PLAIN: Final = re.compile(r"[\w/.+:@-]+")  # needs no quotes, for sshd or for a shell
_LINES: Final = """\
# Git over SSH for aspenfs, printed by `aspen forge sshd`.
Match User {account}
    AuthenticationMethods publickey
    PubkeyAuthentication yes
    AuthorizedKeysFile none
    TrustedUserCAKeys none
    AuthorizedKeysCommand {relay} %k
    AuthorizedKeysCommandUser {account}
    ExposeAuthInfo yes
    ForceCommand exec {relay}
    AcceptEnv GIT_PROTOCOL
    DisableForwarding yes
    PermitTTY no
    PermitTunnel no
    PermitUserRC no
    ClientAliveInterval 60
Match all"""


@declare(Property.OWN_OUTPUT, Property.NEEDS_MEMBER)
@click.command(
    epilog=f"""\b
Example, on each host:
  useradd --system --shell /bin/sh --home-dir / --password '*' git
  aspen forge sshd > /etc/ssh/sshd_config.d/aspenfs.conf
  systemctl reload ssh

{EXIT_CODES_HELP}"""
)
@click.argument("account", default="git")
@click.option(
    "--authority", metavar="PATH", default="", help="Also accept certificates from this SSH engine."
)
@click.option(
    "--host", metavar="HOST[:PORT]", default="", help="The host name for SSH URLs on the web pages."
)
@click.option("--url", metavar="URL", default="", help="The URL of the web pages, for links to patches.")
@click.option("--off", is_flag=True, help="Stop serving SSH on this host.")
@click.pass_obj
def sshd(settings: GlobalOptions, account: str, authority: str, host: str, url: str, off: bool) -> None:
    """Serve git over SSH through ACCOUNT of this host, by default git, and print the lines for sshd.

    Programs that run as ACCOUNT can act in the forge as anybody who has a key, so use it for nothing else.
    Each run replaces the options of the last one.
    """
    if off:
        if authority or host or url:
            raise click.UsageError("--off cannot be combined with other options")
        ask(settings, "ssh", uid=None)
        return
    if not re.fullmatch(r"(([\w.-]+|\[[\da-fA-F:]+\])(:\d{1,5})?)?", host):
        raise click.BadParameter(
            "must be a host, such as git.example.org or git.example.org:2222", param_hint="--host"
        )
    if not re.fullmatch(r"(https?://[\w.:\[\]-]+/?)?", url):
        raise click.BadParameter(
            "must be a URL without a path, such as https://git.example.org:8200", param_hint="--url"
        )
    python = _PACKAGE_PYTHON if installed.is_package() else sys.executable
    if odd := [word for word in (account, python) if not _PLAIN.fullmatch(word)]:
        raise Failure(f"{odd[0]!r} has characters that sshd or a shell would interpret")
    user = _account(account)
    prefix = host and (f"ssh://{account}@{host}/" if ":" in host else f"{account}@{host}:")
    served = ask(
        settings, "ssh", uid=user.pw_uid, authority=authority.strip("/"), clone_prefix=prefix, url=url
    )
    relay = f"{python} -I -m aspenfs.cli.git_shell {served['socket']} {served['uid']}"
    click.echo(_LINES.format(account=account, relay=relay))
    for place in (Path(python).parent, Path(__file__).parent):
        if closed := [folder for folder in (place, *place.parents) if _is_closed(folder, user)]:
            click.echo(
                f"aspen: {account} may be unable to run aspenfs: it cannot enter {closed[-1]}", err=True
            )
            break


def _account(name: str) -> pwd.struct_passwd:
    try:
        user = pwd.getpwnam(name)
    except KeyError:
        advice = f"create it: useradd --system --shell /bin/sh --home-dir / --password '*' {name}"
        raise Failure(f"this host has no account {name}", advice=advice, name="NotFound") from None
    if os.path.basename(user.pw_shell) in ("nologin", "false", "git-shell"):
        raise Failure(
            f"the shell of {name} is {user.pw_shell}, so sshd cannot run commands as that user",
            advice=f"if nothing else uses the account: usermod --shell /bin/sh {name}",
        )
    return user


def _is_closed(directory: Path, user: pwd.struct_passwd) -> bool:
    status = directory.stat()
    if status.st_uid == user.pw_uid:
        return not status.st_mode & stat.S_IXUSR
    if status.st_gid == user.pw_gid:
        return not status.st_mode & stat.S_IXGRP
    return not status.st_mode & stat.S_IXOTH
