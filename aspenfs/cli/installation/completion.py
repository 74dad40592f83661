"""`aspen completion SHELL`: prints the script that lets a shell complete commands, keys and secrets."""

import click
from click.shell_completion import get_completion_class

from aspenfs.console.properties import Property, declare
lazy from aspenfs.cli.aspen import aspen


@declare(Property.OWN_OUTPUT, Property.ANY_HOST)
@click.command(
    epilog="""\b
The Debian package and `aspen install-system` install all three. By hand:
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
    script = get_completion_class(shell)
    assert script is not None
    return script(aspen, {}, "aspen", "_ASPEN_COMPLETE").source()
