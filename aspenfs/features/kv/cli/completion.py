"""The argument that names a key, and its completion in a shell."""

import os

import click
from click.shell_completion import CompletionItem

from aspenfs.console.options import COMPLETIONS_MAX, completion_client
from aspenfs.console.output import escape_bytes
from aspenfs.console.path_types import PathType, Use
from aspenfs.errors import AspenError
from aspenfs.state_machine.types import prefix_end


class KeyParam(PathType):
    """A parameter that is a key or prefix. Completes existing keys up to the next "/"."""

    name = "key"
    tree = "kv"

    def is_meant(self, context: click.Context, name: str) -> bool:
        if not context.obj.means_node:  # by a login, each look would be audited
            return False
        key = os.fsencode(name)
        end = prefix_end(key) if self.use is Use.SEARCH else key + b"\0"
        with context.obj.client() as client:
            return bool(list(client.range(key, end, limit=1, keys_only=True)))

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:

        typed = os.fsencode(incomplete)
        completions: dict[str, None] = {}
        try:
            with completion_client(ctx) as client:
                for record in client.range(typed, prefix_end(typed), limit=COMPLETIONS_MAX, keys_only=True):
                    head, slash, _ = record.key[len(typed) :].partition(b"/")
                    key = typed + head + slash
                    if escape_bytes(key) == key.decode("utf-8", "replace"):  # what a shell can type
                        completions[escape_bytes(key)] = None
        except AspenError:
            return []  # no daemon: nothing to offer, and no place to say why
        return [CompletionItem(key) for key in completions]
