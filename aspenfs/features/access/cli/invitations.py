"""`aspen account invite`: prints a link by which a person chooses a password and enrols a second factor."""

import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import click

from aspenfs.console.amounts import Duration
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, local_time, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.errors import Reason
from aspenfs.features.access.cli import administrators, sign_out
from aspenfs.features.access.cli.identity import print_link_preview, shown_end_date, typed_end_date
from aspenfs.features.access.cli.people import login_address, offer_installation
from aspenfs.features.access.cli.requests import follow
from aspenfs.features.access.core.identity.built_in import ADMINISTRATORS
from aspenfs.features.access.core.identity.newcomer import groups_to_join
from aspenfs.features.access.core.logins.login_address import LoginAddress
from aspenfs.monitoring.act_ids import one_act


@declare(Property.NODE_FIRST)
@click.command(
    epilog=f"""\b
Examples:
  aspen account invite ann --group developers
  aspen account invite kim --link-account     her Unix account gets her rights too
  aspen account invite max --until 2w     his access ends by itself
  aspen account invite max --guest --write team/shop --read team/docs
  aspen account invite ann --reset        she has forgotten her password, or her link has expired
  aspen account invite ann --reset --sign-out     she has lost a device
  aspen account invite ann --withdraw

\b
With --json: {{"name", "link", "expires_ns"}}, or for --withdraw {{"name", "withdrawn"}}.
For a new person, "install" is the line that installs `aspen`, or null without HTTPS.
--sign-out adds "sign_out", as `aspen identity sign-out` prints it.

{EXIT_CODES_HELP}"""
)
@click.argument("name")
@click.option(
    "--group",
    "groups",
    multiple=True,
    metavar="NAME",
    help="Also add the user to this group, creating it if needed.",
)
@click.option("--admin", is_flag=True, help="Make the user an administrator, as `aspen account admin` does.")
@click.option(
    "--guest",
    "is_guest",
    is_flag=True,
    help="Invite a guest, who does not join `people` and sees only what is shared.",
)
@click.option("--read", multiple=True, metavar="REPO", help="With --guest: allow cloning and browsing REPO.")
@click.option(
    "--write",
    multiple=True,
    metavar="REPO",
    help="With --guest: also allow pushing to and reviewing in REPO.",
)
@click.option(
    "--until",
    metavar="WHEN",
    callback=typed_end_date,
    help="End the user's access after a date such as 2030-01-31, or a duration such as 2w.",
)
@click.option(
    "--same-person", is_flag=True, help="Let the user take over the repository roles that NAME already has."
)
@click.option(
    "--link-account",
    "links_account",
    is_flag=True,
    help="Link the Unix account NAME, giving it all the user's rights. Implies --same-person.",
)
@click.option(
    "--reset", is_flag=True, help="Create a password reset link for an existing user (NAME or METHOD:NAME)."
)
@click.option(
    "--sign-out",
    "signs_out",
    is_flag=True,
    help="With --reset: revoke their password and logins now, with child tokens and leased certificates.",
)
@click.option("--withdraw", is_flag=True, help="Invalidate the user's invitation link.")
@click.option(
    "--ttl",
    "ttl_s",
    type=Duration(needs_unit=True, allows_zero=False, unit_ms=1000),
    help="How long the link stays valid.  [default: 3d]",
)
@click.option(
    "--url", metavar="URL", help="The address at which the person reaches the web pages, such as a proxy's."
)
@json_option
@click.pass_obj
def invite(
    settings: GlobalOptions,
    *,
    name: str,
    groups: tuple[str, ...],
    admin: bool,
    same_person: bool,
    reset: bool,
    withdraw: bool,
    ttl_s: int | None,
    url: str | None,
    as_json: bool,
    until: str = "",
    signs_out: bool = False,
    links_account: bool = False,
    is_guest: bool = False,
    read: tuple[str, ...] = (),
    write: tuple[str, ...] = (),
) -> None:
    """Add a person, and print a link at which they choose their password. For administrators.

    The link works once, and offers to set up a second factor. The person joins the group `people`, as with
    `aspen account add`. A guest does not, and gets only their account and the named repositories.
    """
    _check_options_of_mode(
        is_new=not (reset or withdraw),
        reset=reset,
        same_person=same_person,
        links_account=links_account,
        signs_out=signs_out,
        until=until,
    )
    if (read or write) and not is_guest:
        raise click.UsageError(
            "--read and --write require --guest: give other users a role with `aspen forge set`"
        )
    if is_guest and (reset or withdraw):
        raise click.UsageError("--guest cannot be combined with --reset or --withdraw")
    if is_guest and (admin or links_account):
        raise click.UsageError("--admin and --link-account would let a guest read other repositories")
    changes_groups = groups or admin
    if withdraw:
        if changes_groups or reset or ttl_s or url:
            raise click.UsageError("--withdraw cannot be combined with any option except --json")
        _withdraw(settings, name, as_json)
        return
    if reset and changes_groups:
        raise click.UsageError(
            "--reset cannot change groups: use `aspen identity group` or `aspen account admin`"
        )
    address = _address(settings, url)
    if reset:
        _reset(settings, name, address.url, ttl_s, signs_out=signs_out, as_json=as_json)
        return
    if links_account:
        _confirm_link(settings, name, [*groups, ADMINISTRATORS] if admin else groups)
    if admin:
        groups = (*groups, ADMINISTRATORS)
    dated = {"until": until} if until else {}  # the printed invitation has no empty end date
    wanted = {"name": name, "groups": list(groups), "ttl": ttl_s, "same_person": same_person}
    if links_account:
        wanted["link_account"] = True
    if is_guest:
        wanted |= {"guest": True, "read": list(read), "write": list(write)}
    with one_act():
        if admin:
            administrators.create_group(settings)
        invitation = {**_send(settings, "identity.invite", **wanted, **dated), **dated}
    _print_invitation(invitation, name, address, has_own_url=bool(url), as_json=as_json)


def _check_options_of_mode(
    *, is_new: bool, reset: bool, same_person: bool, links_account: bool, signs_out: bool, until: str
) -> None:
    """Raises UsageError for an option that needs a new person or --reset, and lacks it."""
    if same_person and not is_new:
        raise click.UsageError("--same-person can only be used when inviting a new user")
    if links_account and not is_new:
        raise click.UsageError(
            "--link-account can only be used when inviting a new user: use `aspen identity link`"
        )
    if signs_out and not reset:
        raise click.UsageError("--sign-out needs --reset")
    if until and not is_new:
        raise click.UsageError(
            "--until can only be used when inviting a new user: use `aspen identity until`"
        )


def _confirm_link(settings: GlobalOptions, name: str, groups: Sequence[str]) -> None:
    """Prints the rights that the Unix account `name` would get, and in a terminal asks whether to go on."""
    print_link_preview(settings, name, f"unix:{name}", groups_to_join(groups), err=True)
    if sys.stdin.isatty():
        click.confirm("Link it?", abort=True, err=True)


def _print_invitation(
    invitation: Mapping[str, Any], name: str, address: LoginAddress, *, has_own_url: bool, as_json: bool
) -> None:
    install = address.installing_command("--user", name)
    _print_link(invitation, address.url + invitation["link"], as_json, install=install)
    if not as_json:
        login = f"Send this command too, which logs in with the new password:\n  {address.command(name)}"
        click.echo(login, err=has_own_url)  # with --url, scripts rely on the link being the only URL
        offer_installation(address, name)


def _reset(
    settings: GlobalOptions, name: str, pages: str, ttl_s: int | None, *, signs_out: bool, as_json: bool
) -> None:
    if not signs_out:
        invitation = _send(settings, "identity.invite-again", name=name, ttl=ttl_s)
        _print_link(invitation, pages + invitation["link"], as_json)
        sign_out.note_logins_stay(name)
        return
    who = name if ":" in name else f"userpass:{name}"
    sign_out.preview(settings, who)
    with one_act():
        invitation = _send(settings, "identity.invite-again", name=name, ttl=ttl_s, end_password=True)
        result = sign_out.end_logins(settings, who)
    _print_link(invitation, pages + invitation["link"], as_json, sign_out=result)
    if not as_json:
        click.echo(f"ended: the password of {who}")
        sign_out.print_result(who, result)


def _print_link(invitation: Mapping[str, Any], link: str, as_json: bool, **more: Any) -> None:
    name = invitation["name"]
    for note in invitation["notes"]:
        click.echo(f"aspen: {note}", err=True)
    if as_json:
        print_json({"name": name, "link": link, "expires_ns": invitation["expires_ns"], **more})
        return
    if invitation.get("groups"):
        click.echo(f"{name} is added to {', '.join(invitation['groups'])}.")
    if "common_rights" in invitation:
        click.echo(invitation["common_rights"])
    if "until" in invitation:
        click.echo(f"The access of {name} ends on {shown_end_date(invitation['until'])}.")
    click.echo(f"Send this link to {name} by a channel that you both trust:\n  {link}")
    click.echo(
        f"It is shown only now, and works once, until {local_time(invitation['expires_ns'], zone=True)}."
    )


def _withdraw(settings: GlobalOptions, name: str, as_json: bool) -> None:
    result = _send(settings, "identity.withdraw", name=name)
    if as_json:
        print_json(result)
    elif result["withdrawn"]:
        click.echo(f"the link of {name} is withdrawn")
    else:
        click.echo(
            f"{name} has no valid link. If a stranger may have used it, run `aspen identity revoke {name}`."
        )


def _send(settings: GlobalOptions, method: str, **params: Any) -> Mapping[str, Any]:
    """Sends a request only once, since a repetition would find the user that it has just added."""
    try:
        return dict(follow(settings, method, lambda keepalive: None, **params))
    except Failure as failure:
        if failure.reason == Reason.USER_EXISTS:
            failure.advice = f"`aspen account invite {params['name']} --reset` creates that link"
        elif failure.reason == Reason.MAY_BE_SAME_PERSON:
            failure.advice = (
                "--same-person confirms that; --link-account also links a Unix account of that name"
            )
        raise


def _address(settings: GlobalOptions, given: str | None) -> LoginAddress:
    """Returns the address for a link. Raises Failure if none is known."""
    if given is not None:
        if not re.fullmatch(r"https?://[^\s/?#]+/?", given):
            raise click.UsageError(
                "--url must have a scheme and a host, such as https://aspen.example.net:8200"
            )
        url = given.rstrip("/")
        own_address = login_address(settings, prints_note=False)
        # Any other address may be that of a proxy, whose certificate the laptop's system must trust.
        return own_address if url == own_address.url else LoginAddress(url)
    address = login_address(settings)
    if not address.url:
        raise Failure(
            "the address of the web pages is unknown, so nobody could open the link",
            advice="specify it with --url, or enable the pages with `aspen setup` or the mount option http=",
        )
    return address
