"""`aspen share`: shares a folder of files/ with people, who need no Unix account."""

import os
from collections.abc import Mapping, Sequence
from typing import Any

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, escape_text, failures, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import print_table
from aspenfs.features.access.cli.requests import follow, prefers_login


@declare(Property.BY_LOGIN)
@click.command(
    epilog=f"""\b
Examples:
  aspen share files/team --with @dev --write
  aspen share files/team --with max --with eve
  aspen share files/team --without max
  aspen share files/team --end
  aspen share

\b
With --json: {{"shares": [{{"name", "path", "uid", "gid", "writers", "readers", "administrators",
"policies", "also_in"}}], "notes"}}.

{EXIT_CODES_HELP}"""
)
@click.argument("path", required=False)
@click.option("--with", "added", multiple=True, metavar="WHO", help="Let this person or @group read it.")
@click.option(
    "--without", "removed", multiple=True, metavar="WHO", help="Take it from this person or @group."
)
@click.option("--write", is_flag=True, help="Also allow changes. With --without, take only those away.")
@click.option("--name", help="The name of a new share, for `aspen attach --export`. Default: the folder's.")
@click.option("--force", is_flag=True, help="Share it despite private, linked or other owners' files.")
@click.option("--end", is_flag=True, help="Take it from everybody. Its files stay.")
@json_option
@click.pass_obj
def share(
    settings: GlobalOptions,
    *,
    path: str | None,
    added: tuple[str, ...],
    removed: tuple[str, ...],
    write: bool,
    name: str | None,
    force: bool,
    end: bool,
    as_json: bool,
) -> None:
    """Share the folder PATH of files/ with people, and make it if necessary. Without PATH, list the shares.

    Each of them mounts it with `aspen attach`, and needs no Unix account. They all act as the folder's owner,
    so no mode hides a file from them.

    Only root on a member can share an existing folder. An administrator's login can share a new folder
    directly in files/, and change the people of any share.
    """
    change_count = [bool(added), bool(removed), end].count(True)
    if change_count > 1:
        raise click.UsageError("give only one of --with, --without and --end")
    if change_count and not path:
        raise click.UsageError("give the folder, such as files/team")
    if write and not (added or removed):
        raise click.UsageError("--write needs --with or --without")
    if (name or force) and not added:
        raise click.UsageError("--name and --force need --with")
    if any(os.fsencode(text).decode(errors="replace") != text for text in (path or "", *added, *removed)):
        raise click.UsageError("names and paths must be UTF-8")
    folder = _in_cluster(settings, path) if path else None
    if added:
        answer = follow(
            settings, "share.add", None, path=folder, who=added, write=write, name=name, force=force
        )
    elif removed:
        answer = follow(settings, "share.remove", None, path=folder, who=removed, write=write)
    else:
        answer = follow(settings, "share.end" if end else "share.list", None, path=folder)
    if as_json:
        print_json(answer)
        return
    if end:
        click.echo(f"{path} is no longer shared; its files stay")
    else:
        _print_shares(answer["shares"])
    if added:
        share_name = answer["shares"][0]["name"]
        click.echo(f"after `aspen login`, they run: aspen attach ~/{share_name} --export {share_name}")
    for note in answer["notes"]:
        click.echo(f"aspen: {escape_text(note)}", err=True)


def _in_cluster(settings: GlobalOptions, path: str) -> str:
    """Returns files/team for /mnt/aspen/files/team, if the member that gets the request is mounted there."""
    if not path.startswith("/") or prefers_login(settings):
        return path
    with failures(), settings.client() as control:
        status = control.call("status").result
    is_in_mount = status["mountpoint"] and path.startswith(f"{status['mountpoint']}/")
    return status["subtree"].rstrip("/") + path.removeprefix(status["mountpoint"]) if is_in_mount else path


def _print_shares(shares: Sequence[Mapping[str, Any]]) -> None:
    rows = []
    for one in shares:
        lists = (",".join(one[field]) or "-" for field in ("writers", "readers", "also_in"))
        rows.append([escape_text(cell) for cell in (one["name"], one["path"], *lists)])
    print_table(("SHARE", "FOLDER", "WRITERS", "READERS", "ALSO IN"), rows, empty="no folder is shared")
    if administrators := sorted({name for one in shares for name in one["administrators"]}):
        click.echo(escape_text(f"the administrators can mount every share: {', '.join(administrators)}"))
    for one in shares:
        for policy in one["policies"]:
            click.echo(escape_text(f"the policy {policy} admits its holders to {one['name']}"))
