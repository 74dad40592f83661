"""`aspen completion SHELL`, and the parameter types that complete keys and paths of secrets."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import click
from click.shell_completion import CompletionItem, get_completion_class

from aspenfs.console.output import escape_bytes

if TYPE_CHECKING:
    from aspenfs.console.client import ControlClient

_KEYS_MAX = 1_000  # read for one completion: a shell shows no more to a person


@click.command(
    epilog="""\b
`aspen install-system` installs all three. By hand:
  bash   aspen completion bash > /etc/bash_completion.d/aspen
  zsh    aspen completion zsh > "${fpath[1]}/_aspen"
  fish   aspen completion fish > ~/.config/fish/completions/aspen.fish
or, for this shell only:  source <(aspen completion bash)
"""
)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the completion script of SHELL. Keys and secrets are completed too, one path component at a
    time."""
    click.echo(completion_script(shell))


def completion_script(shell: str) -> str:
    from aspenfs.cli.aspen import aspen

    script = get_completion_class(shell)
    assert script is not None
    return script(aspen, {}, "aspen", "_ASPEN_COMPLETE").source()


def _connect(ctx: click.Context) -> ControlClient:
    import os

    from aspenfs.console.client import ControlClient
    from aspenfs.host.paths import state_directory

    path = state_directory(os.environ, os.geteuid(), ctx.find_root().params.get("state_dir"))
    return ControlClient(str(path.control_socket), timeout_s=2)


class KeyParam(click.ParamType[str]):
    """A parameter that is a key or prefix. Completes existing keys up to the next "/"."""

    name = "key"

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        import os

        from aspenfs.errors import AspenError
        from aspenfs.kv.types import prefix_end

        typed = os.fsencode(incomplete)
        found: dict[str, None] = {}
        try:
            with _connect(ctx) as client:
                for record in client.range(typed, prefix_end(typed), limit=_KEYS_MAX, keys_only=True):
                    head, slash, _ = record.key[len(typed) :].partition(b"/")
                    key = typed + head + slash
                    if escape_bytes(key) == key.decode("utf-8", "replace"):  # what a shell can type
                        found[escape_bytes(key)] = None
        except AspenError:
            return []  # no daemon: nothing to offer, and no place to say why
        return [CompletionItem(key) for key in found]


class SecretPath(click.ParamType[str]):
    """A parameter that is a secret's path, such as secret/app/db. Completes up to the next "/", and reads
    only names, never values.
    """

    name = "path"

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        from aspenfs.errors import AspenError

        try:
            with _connect(ctx) as client:
                found = sorted(set(_secrets(client, incomplete)))
        except (AspenError, UnicodeEncodeError):
            return []  # no daemon, sealed, not allowed: nothing to offer, and no place to say why
        return [CompletionItem(path) for path in found if escape_bytes(path.encode()) == path]


def _secrets(client: ControlClient, typed: str) -> Iterable[str]:
    from aspenfs.errors import NotFound

    def ask(operation: str, path: str, **data: object) -> dict[str, Any]:
        answer = client.call("secrets.request", operation=operation, path=path, data=data).result
        return answer["data"] or {}

    for mount, about in ask("read", "sys/mounts").items():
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
            names = ask("list", f"{top}{directory}", after=after, limit=_KEYS_MAX)["keys"]
        except NotFound:
            continue
        yield from (above + name for name in names if name.startswith(begun))
