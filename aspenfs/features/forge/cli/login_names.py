"""Warns of entries in a repository's policy that are written like a login, which the forge never matches."""

from collections.abc import Mapping
from typing import Any, Final

import click

from aspenfs.console.output import escape_text
from aspenfs.features.forge.cli.removals import roles_of
from aspenfs.stored.undo_commands import shell_word

# These kinds of a principal's names have a colon too: `@policy:NAME`, an AppRole, and an entity whose name is
# that of somebody else's account.
_MATCHING_PREFIXES: Final = ("@", "approle:", "entity:")


def warn_of_login_names(policy: Mapping[str, Any]) -> None:
    """Prints a warning for each METHOD:NAME in the roles and rules. `policy` may lack any of its fields."""
    lists = list(roles_of(policy).values())
    for rule in policy.get("rules", ()):
        lists += [rule["who"], rule["reviewers"]]
    for entry in dict.fromkeys(entry for people in lists for entry in people):
        name = entry.partition(":")[2]
        if name and not entry.startswith(_MATCHING_PREFIXES):
            click.echo(
                f"aspen: warning: {escape_text(entry)} matches no login: write the name of the "
                f"person's identity instead, such as {escape_text(name)}; "
                f"`aspen identity show {shell_word(entry.encode())}` prints it",
                err=True,
            )
