"""`aspen forge token`: creates a token with a holder's name, for git over HTTPS and for the web pages."""

import textwrap
from collections.abc import Sequence

import click

from aspenfs.console.amounts import plain_duration
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, failures, format_duration, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.features.access.cli.requests import ask, unless_unavailable
from aspenfs.features.access.core.fields import duration_s, show_duration
from aspenfs.features.forge.core.named_token import HOLDER, HOLDER_RULE, NamedToken


@declare(Property.THIS_HOST)
@click.command(
    epilog=f"""\b
Examples:
  aspen forge token ann                          all that repositories allow ann
  aspen forge token deploy --read 'team/*'       clones only
  aspen forge token ci --checks team/app         clones, and reports results of checks

{EXIT_CODES_HELP}"""
)
@click.argument("name")
@click.option(
    "--read", "reads", multiple=True, metavar="REPO", help="Allow cloning and browsing REPO, FOLDER/* or *."
)
@click.option(
    "--write",
    "writes",
    multiple=True,
    metavar="REPO",
    help="Allow reading, pushing, commenting, reviewing and merging.",
)
@click.option("--checks", multiple=True, metavar="REPO", help="Allow cloning and reporting check results.")
@click.option(
    "--ttl",
    default="768h",
    show_default=True,
    metavar="TIME",
    callback=plain_duration,
    help="The token's lifetime.",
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
    if not HOLDER.fullmatch(name):
        raise click.BadParameter(HOLDER_RULE, param_hint="NAME")
    with failures():
        wanted = NamedToken(name, reads, writes, checks, ttl)
        created = None
    with unless_unavailable(), failures(), settings.client() as client:
        created = client.call_once(
            "forge.token", name=name, read=reads, write=writes, checks=checks, ttl=ttl
        ).result
        for warning in created["warnings"]:
            click.echo(f"aspen: {warning}", err=True)
    if created is None:
        *_, created = [ask(settings, "update", path, data) for path, data in wanted.requests.items()]
    auth = created["auth"]
    policy = wanted.policy
    secret = auth["client_token"]
    accessor = auth["accessor"]
    ttl_s = auth["lease_duration"]
    if ttl_s < duration_s({"ttl": ttl}, "ttl"):
        click.echo(
            f"aspen: for a token of {ttl}, raise the limit and create another. The limit applies to other "
            "tokens too; the new token keeps its lifetime if you then set it back to "
            f"{show_duration(ttl_s)}:\n"
            f"  aspen secrets write sys/auth/token/tune max_lease_ttl={ttl}",
            err=True,
        )
    if as_json:
        print_json({"token": secret, "accessor": accessor, "name": name, "policy": policy, "ttl_s": ttl_s})
        return
    is_whole_days = ttl_s % 86_400 == 0  # `format_duration` rounds down
    lifetime = format_duration(ttl_s) if is_whole_days else show_duration(ttl_s)
    click.echo(secret)
    click.echo(
        f"It belongs to {name}, and has the policy {policy}:\n{textwrap.indent(wanted.text, '  ')}"
        f"Valid for {lifetime}, and shown only now. To revoke it:\n"
        f"  aspen secrets write auth/token/revoke-accessor accessor={accessor}",
        err=True,
    )
