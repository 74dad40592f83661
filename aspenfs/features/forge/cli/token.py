"""`aspen forge token`: creates a token with a holder's name, for git over HTTPS and for the web pages.

It writes a policy and a token role that assigns the name, as `aspen secrets write` could.
"""

import hashlib
import json
import re
from collections.abc import Sequence
from typing import Final

import click

from aspenfs.access.cli.requests import ask
from aspenfs.access.core.fields import show_duration
from aspenfs.console.amounts import plain_duration
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, failures, print_json
from aspenfs.features.forge.core.scopes import capabilities

_NAME: Final = re.compile(r"(?!(root|anonymous|\d+)$)[a-z0-9_][a-z0-9_.@-]{0,99}")


@click.command(
    epilog=f"""\b
Examples:
  aspen forge token ann                          all that repositories allow ann
  aspen forge token deploy --read 'team/*'       clones only
  aspen forge token ci --checks team/app         clones, and reports results of checks

{EXIT_CODES_HELP}"""
)
@click.argument("name")
@click.option("--read", "reads", multiple=True, metavar="REPO", help="Clone and browse. Also FOLDER/* or *.")
@click.option("--write", "writes", multiple=True, metavar="REPO", help="Also push, comment, review, merge.")
@click.option("--checks", multiple=True, metavar="REPO", help="Clone, and report results of checks.")
@click.option(
    "--ttl",
    default="768h",
    show_default=True,
    metavar="TIME",
    callback=plain_duration,
    help="How long it is valid.",
)
@json_option
@click.pass_obj
def token(
    settings: GlobalOptions,
    name: str,
    reads: Sequence[str],
    writes: Sequence[str],
    checks: Sequence[str],
    ttl: str,
    as_json: bool,
) -> None:
    """Print a new token for NAME, to give to git as the password.

    The token can do what a repository's readers, writers and rules allow NAME. The options narrow that to
    some repositories. NAME needs no account on any host.
    """
    if not _NAME.fullmatch(name):
        raise click.BadParameter(
            "small letters, digits and _ . @ -; not root, anonymous or a number", param_hint="NAME"
        )
    with failures():
        text = _policy(reads, writes if reads or writes or checks else ["*"], checks)
    # Named by its content, so that a new token never changes what an earlier one may do.
    policy, role = f"forge-{hashlib.sha256(text.encode()).hexdigest()[:16]}", f"forge-{name}"
    ask(settings, "update", f"sys/policies/acl/{policy}", {"policy": text})
    ask(settings, "update", f"auth/token/roles/{role}", {"allowed_entity_aliases": [name]})
    wanted = {"entity_alias": name, "display_name": name, "policies": [policy], "ttl": ttl}
    auth = ask(settings, "update", f"auth/token/create/{role}", wanted)["auth"]
    secret, accessor, ttl_s = auth["client_token"], auth["accessor"], auth["lease_duration"]
    if as_json:
        print_json({"token": secret, "accessor": accessor, "name": name, "policy": policy, "ttl_s": ttl_s})
        return
    click.echo(secret)
    click.echo(
        f"Valid for {show_duration(ttl_s)}, and shown only now. To revoke it:\n"
        f"  aspen secrets write auth/token/revoke-accessor accessor={accessor}",
        err=True,
    )


def _policy(reads: Sequence[str], writes: Sequence[str], checks: Sequence[str]) -> str:
    rules = capabilities(reads, writes, checks).items()
    return "".join(f'path "{path}" {{ capabilities = {json.dumps(words)} }}\n' for path, words in rules)
