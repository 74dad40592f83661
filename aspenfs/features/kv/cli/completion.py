"""Completes keys in a shell."""

import os

import click
from click.shell_completion import CompletionItem

from aspenfs.console.options import COMPLETIONS_MAX, completion_client
from aspenfs.console.output import escape_bytes
from aspenfs.errors import AspenError
from aspenfs.state_machine.types import prefix_end


class KeyParam(click.ParamType[str]):
    """A parameter that is a key or prefix. Completes existing keys up to the next "/"."""

    name = "key"

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:

        typed = os.fsencode(incomplete)
        found: dict[str, None] = {}
        try:
            with completion_client(ctx) as client:
                for record in client.range(typed, prefix_end(typed), limit=COMPLETIONS_MAX, keys_only=True):
                    head, slash, _ = record.key[len(typed) :].partition(b"/")
                    key = typed + head + slash
                    if escape_bytes(key) == key.decode("utf-8", "replace"):  # what a shell can type
                        found[escape_bytes(key)] = None
        except AspenError:
            return []  # no daemon: nothing to offer, and no place to say why
        return [CompletionItem(key) for key in found]
