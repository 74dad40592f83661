"""`aspen config`: prints the settings that the daemon reports (`daemon/config/`), in a form for diff(1)."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    Failure,
    escape_text,
    failures,
    flush,
    print_bytes,
    print_json,
)
from aspenfs.console.properties import Property, declare


@declare(Property.ANY_MOUNT)
@click.command(
    epilog=f"""\b
Examples:
  aspen config > "$(hostname).conf"
  aspen config host.option.etcd
  diff <(aspen config host) <(ssh b aspen config host)

With --json, for each setting: {{"name", "value", "source", "command"}}.

{EXIT_CODES_HELP}
The exit code is also 1 if some settings are missing, as on a sealed member or without a quorum.
"""
)
@click.argument("prefix", default="")
@click.option("--mount", "mountpoint", metavar="DIR", help="Show the settings of the client mount at DIR.")
@json_option
@click.pass_obj
def config(settings: GlobalOptions, prefix: str, mountpoint: str | None, as_json: bool) -> None:
    """Print each setting in force, where it comes from, and the command that changes it.

    Names begin with host or cluster, and PREFIX selects some. The output is sorted and has no secrets, so you
    can keep it in git. A client has only the settings of its host.
    """
    scope = prefix.partition(".")[0]
    if prefix and scope not in ("host", "cluster"):
        raise click.UsageError(
            f"setting names begin with host or cluster; to search: aspen config | grep {prefix}"
        )
    listed = []
    missing = []
    for mount in settings.mounts(mountpoint):
        with failures(), mount.client() as client:
            result, items = client.call("config.list", scope=scope or None)
        chosen = [row for row in items if row and row["name"].startswith(prefix)]
        listed += sorted(
            chosen, key=lambda row: (not row["name"].startswith("host."), row["name"].split("."))
        )
        missing += result["missing"]
    for setting in listed:
        if as_json:
            print_json(setting)
        else:
            print_bytes(f"{escape_text(line)}\n".encode() for line in _lines(setting))
    flush()
    if missing:
        raise Failure(f"some settings are missing: {'; '.join(missing)}", name="Incomplete")
    if not listed:
        raise Failure(
            f"no setting begins with {prefix}", advice="`aspen config` lists all settings", name="NotFound"
        )


def _lines(setting: Mapping[str, Any]) -> Iterator[str]:
    """Yields one line, and below it those of a longer text. Columns would make a change move other lines."""
    value = setting["value"]
    is_text = isinstance(value, str) and "\n" in value
    shown = "|" if is_text else json.dumps(value, ensure_ascii=False, sort_keys=True)
    yield f"{setting['name']} = {shown}  # {setting['source']}: {setting['command']}"
    if is_text:
        yield from (f"    {line.expandtabs(4)}".rstrip() for line in value.splitlines())
