"""`aspen quota`: limits on the bytes and inodes below a directory of files/."""

from collections.abc import Mapping, Sequence
from typing import Any

import click

from aspenfs.console.amounts import SIZE
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_CODES_HELP, escape_bytes, format_size, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import print_table
from aspenfs.features.files.cli.client import PATHS_HELP, for_json, request, translate


@click.group()
def quota() -> None:
    """Limits for a directory of files/ and all below it. Beyond them, writes fail with EDQUOT."""


@quota.command(
    "set",
    epilog=f"""\b
Examples:
  aspen quota set /mnt/aspen/files/home/ada --bytes 20G --inodes 500000
  aspen quota set files/home/ada --bytes 50G

{PATHS_HELP}

{EXIT_CODES_HELP}""",
)
@click.argument("directory", type=click.Path(readable=False))
@click.option(
    "--bytes",
    "size_bytes",
    type=SIZE,
    help="Limit the total size of the files, excluding holes; 0 for no limit.",
)
@click.option(
    "--inodes",
    type=click.IntRange(min=0),
    metavar="N",
    help="Limit the number of files and directories; 0 for no limit.",
)
@json_option
@click.pass_obj
def set_(
    settings: GlobalOptions, directory: str, size_bytes: int | None, inodes: int | None, as_json: bool
) -> None:
    """Give a directory a quota, or change its limits.

    It counts what is there, while the directory stays in use. Quotas cannot be nested.
    """
    if size_bytes is None and inodes is None:
        raise click.UsageError("specify --bytes, --inodes or both")
    quota = request(settings, "quota.set", path=directory, bytes=size_bytes, inodes=inodes).result
    if as_json:
        print_json(for_json(quota))
    else:
        _print([quota])


@quota.command("list", epilog=f"\b\nExample:\n  aspen quota list --json\n\n{EXIT_CODES_HELP}")
@json_option
@click.pass_obj
def list_(settings: GlobalOptions, as_json: bool) -> None:
    """Show each quota with its usage."""
    result, quotas = request(settings, "quota.list")
    quotas.sort(key=lambda quota: quota["path"])
    if as_json:
        print_json({"quotas": [for_json(quota) for quota in quotas], **result})
        return
    _print(quotas)
    if result["counting"]:
        click.echo("a directory is still being counted: its usage may be higher", err=True)


@declare(Property.DESTRUCTIVE)
@quota.command(
    epilog=f"\b\nExample:\n  aspen quota remove files/home/ada\n\n{PATHS_HELP}\n\n{EXIT_CODES_HELP}"
)
@click.argument("directory", type=click.Path(readable=False))
@json_option
@click.pass_obj
def remove(settings: GlobalOptions, directory: str, as_json: bool) -> None:
    """Remove a directory's quota. Its files stay."""
    path = translate(settings, "quota.remove", directory)
    request(settings, "quota.remove", path=path)
    if as_json:
        print_json(for_json({"removed": True, "path": path}))
    else:
        click.echo(f"removed the quota of {escape_bytes(path)}")


def _print(quotas: Sequence[Mapping[str, Any]]) -> None:
    rows = []
    for quota in quotas:
        row = [escape_bytes(quota["path"])]
        for unit, text in (("bytes", format_size), ("inodes", "{:,}".format)):
            used = quota[unit]
            limit = quota[f"{unit}_max"]
            row += [text(used), text(limit), f"{100 * used // limit}%"] if limit else [text(used), "-", "-"]
        rows.append(row)
    head = "DIRECTORY", "BYTES", "LIMIT", "USE", "INODES", "LIMIT", "USE"
    print_table(head, rows, empty="no quotas: `aspen quota set` creates one")
