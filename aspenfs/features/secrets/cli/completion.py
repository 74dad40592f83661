"""Completes the paths of secrets in a shell."""

from collections.abc import Iterable
from typing import Any

import click
from click.shell_completion import CompletionItem

from aspenfs.client.connection import ControlClient
from aspenfs.console.options import COMPLETIONS_MAX, completion_client
from aspenfs.console.output import escape_bytes
from aspenfs.errors import AccessDenied, AspenError, NotFound


class SecretPath(click.ParamType[str]):
    """A parameter that is a secret's path, such as secret/app/db. Completes up to the next "/", and reads
    only names, never values.
    """

    name = "path"

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:

        try:
            with completion_client(ctx) as client:
                found = sorted(set(_secrets(client, incomplete)))
        except (AspenError, UnicodeEncodeError):
            return []  # no daemon, sealed, not allowed: nothing to offer, and no place to say why
        return [CompletionItem(path) for path in found if escape_bytes(path.encode()) == path]


def _secrets(client: ControlClient, typed: str) -> Iterable[str]:

    def ask(operation: str, path: str, **data: object) -> dict[str, Any]:
        answer = client.call("secrets.request", operation=operation, path=path, data=data).result
        return answer["data"] or {}

    for mount, about in ask("read", "sys/internal/ui/mounts")["secret"].items():
        if about["type"] != "kv":
            continue
        if not typed.startswith(mount):
            if mount.startswith(typed):
                yield typed + mount[len(typed) :].partition("/")[0] + "/"
            continue
        directory, _, begun = typed[len(mount) :].rpartition("/")
        # From the last text before `begun` on, so that a name that is typed completely is found, too.
        after = f"{begun[:-1]}{chr(max(ord(begun[-1]) - 1, 1))}\U0010ffff" if begun else ""
        above = typed[: len(typed) - len(begun)]
        top = mount if about["options"]["version"] == "1" else f"{mount}metadata/"
        try:
            names = ask("list", f"{top}{directory}", after=after, limit=COMPLETIONS_MAX)["keys"]
        except AccessDenied:
            names = ask("read", f"sys/internal/ui/mounts/{above}", way=True).get("way", ())
        except NotFound:
            continue
        yield from (above + name for name in names if name.startswith(begun))
