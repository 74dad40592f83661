"""Runs git for an import, as the caller."""

import os
import subprocess
from collections.abc import Mapping

from aspenfs.console.output import Failure
from aspenfs.features.forge.core.remotes import REPOSITORY_VARIABLES


def git_variables(more: Mapping[str, str]) -> dict[str, str]:
    """Returns the caller's environment with `more`, and without what leads git to another repository."""
    return {name: value for name, value in os.environ.items() if name not in REPOSITORY_VARIABLES} | {**more}


def run_git(
    directory: str,
    *arguments: str,
    stdin: bytes | None = None,
    environment: Mapping[str, str] = {},
    quiet: bool = False,
) -> bytes | None:
    """Runs git and returns its stdout, or None if it fails. Its stderr goes to the terminal unless `quiet`.

    `environment` has more variables.
    """
    try:
        done = subprocess.run(
            ["git", "-C", directory, *arguments],
            env=git_variables(environment),
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL if quiet else None,
            check=False,
        )
    except FileNotFoundError:
        raise Failure(
            "git is not installed on this host", advice="install it, or import on another host"
        ) from None
    return None if done.returncode else done.stdout
