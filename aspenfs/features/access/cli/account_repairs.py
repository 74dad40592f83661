"""`aspen account unlock` and `remove`: they undo a lockout, and a person who was added by mistake."""

from collections.abc import Mapping

import click

from aspenfs import errors
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, Failure, escape_text, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.features.access.cli.requests import ask, follow


@declare(Property.NODE_FIRST)
@click.command(
    epilog=f"""\b
Examples:
  aspen account unlock         who is locked out?
  aspen account unlock ann

\b
With --json: {{"name", "was_locked"}}, or without NAME a list of logins.

{EXIT_CODES_HELP}"""
)
@click.argument("name", required=False)
@json_option
@click.pass_obj
def unlock(settings: GlobalOptions, name: str | None, as_json: bool) -> None:
    """End the lockout of the user NAME, or METHOD:NAME. Without NAME, list who is locked out.

    Repeated wrong passwords or codes lock a user out. For administrators.
    """
    accessors = {
        path.removesuffix("/"): method["accessor"]
        for path, method in ask(settings, "read", "sys/auth")["data"].items()
        if method["type"] == "userpass"
    }
    locked = _locked_logins(settings, accessors)
    if name is None:
        if as_json:
            print_json(locked)
        else:
            click.echo("\n".join(escape_text(login) for login in locked) or "nobody is locked out")
        return
    method, _, user = name.rpartition(":")
    method = method or "userpass"
    user = user.lower()
    missing = f"there is no login {name!r} with a password"
    if method not in accessors or not user or "/" in user:
        raise Failure(missing, name="NotFound")
    was_locked = f"{method}:{user}" in locked
    if not was_locked:
        ask(settings, "read", f"auth/{method}/users/{user}", missing=missing)
    # Also without a lock, since that resets the count of failures at every member.
    ask(settings, "update", f"sys/locked-users/{accessors[method]}/unlock/{user}")
    if as_json:
        print_json({"name": name, "was_locked": was_locked})
    else:
        click.echo(f"{name} is unlocked" if was_locked else f"{name} was not locked out")


def _locked_logins(settings: GlobalOptions, accessors: Mapping[str, str]) -> list[str]:
    """Returns the locked users as METHOD:NAME. `accessors` has those of the methods, by their paths."""
    users_by_accessor = {
        mount["mount_accessor"]: mount["alias_identifiers"]
        for namespace in ask(settings, "read", "sys/locked-users")["data"]["by_namespace"]
        for mount in namespace["mount_accessors"]
    }
    return [
        f"{method}:{user}"
        for method, accessor in sorted(accessors.items())
        for user in users_by_accessor.get(accessor, ())
    ]


@declare(Property.NODE_FIRST, Property.DESTRUCTIVE)
@click.command(epilog=f"\b\nExample:\n  aspen account remove wrnog\n\n{EXIT_CODES_HELP}")
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.pass_obj
def remove(settings: GlobalOptions, name: str, yes: bool) -> None:
    """Remove a person who has never signed in, such as after a mistyped invitation. For administrators.

    It is refused if a Unix account, a repository's role, an issue or a patch has that name. Offboard
    everybody else, with `aspen identity disable` and `aspen identity revoke`.
    """
    if not yes:
        click.confirm(f"Remove {name}, with their link, groups and grants?", abort=True)
    try:
        removed = follow(settings, "identity.remove", lambda keepalive: None, name=name)
    except Failure as failure:
        if failure.name == errors.NotPermitted.__name__:
            failure.advice = "run `aspen identity disable NAME`, and then `aspen identity revoke NAME`"
        raise
    click.echo(f"{escape_text(removed['name'])} is removed")
