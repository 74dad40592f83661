"""The options that `aspen login` and `aspen attach` share: where to log in, and the source of the proof."""

import os
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import click

from aspenfs.console.output import Failure, failures
from aspenfs.host import user_files
from aspenfs.host.proof import PROOF_BYTES_MAX, ProofSource

_FILE = click.Path(exists=True, dir_okay=False)
_PROOFS = {"userpass": "password", "jwt": "JWT", "approle": "secret ID", "token": "token"}
_OPTIONS = (
    click.option(
        "--path",
        metavar="NAME",
        help="The mount path of the auth method below auth/. Default: the method's name.",
    ),
    click.option("--role", metavar="NAME", help="The role to log in with; for approle, its role ID."),
    click.option("--proof-file", metavar="FILE", help="Read the JWT or other proof from FILE."),
    click.option("--proof-env", metavar="NAME", help="Read the proof from this environment variable."),
    click.option(
        "--proof-command", metavar="COMMAND", help="Read the proof from the output of a shell command."
    ),
    click.option("--client-cert", type=_FILE, help="For cert: the certificate and its chain, as PEM."),
    click.option(
        "--client-key", type=_FILE, help="The certificate's private key. Default: in the certificate's file."
    ),
)


def login_options[F: Callable[..., Any]](command: F) -> F:
    """Adds the options whose values make a `LoginOptions`."""
    for option in reversed(_OPTIONS):  # as decorators apply, so that the help keeps their order
        command = option(command)
    return command


class LoginOptions(NamedTuple):
    path: str | None
    role: str | None
    proof_file: str | None
    proof_env: str | None
    proof_command: str | None
    client_cert: str | None
    client_key: str | None

    def check(self, method: str) -> None:
        """Raises UsageError unless the options suit the method."""
        count = sum(source is not None for source in (self.proof_file, self.proof_env, self.proof_command))
        count_max = int(method in _PROOFS)
        if count > count_max:
            takes = "only one" if method in _PROOFS else "none"
            raise click.UsageError(f"{method} takes {takes} of --proof-file, --proof-env and --proof-command")
        if (method == "cert") != bool(self.client_cert) or (self.client_key and not self.client_cert):
            raise click.UsageError("--method cert and --client-cert must be used together")
        if method == "approle" and not self.role:
            raise click.UsageError("approle needs its role ID: --role ID")
        if (method in ("userpass", "token") and self.role) or (method == "token" and self.path):
            raise click.UsageError(f"{method} does not accept {'--role' if self.role else '--path'}")
        if self.proof_env is not None and not (
            self.proof_env.isidentifier() and self.proof_env in os.environ
        ):
            raise click.UsageError("--proof-env takes the name of an exported variable, without $")

    def mount(self, method: str) -> str:
        """Returns the login method's path below auth/."""
        return (self.path or method).strip("/").removeprefix("auth/")

    def certificate_files(self) -> tuple[str, ...]:
        """Returns the absolute paths of the certificate and of its key, or nothing."""
        if not self.client_cert:
            return ()
        return os.path.abspath(self.client_cert), os.path.abspath(self.client_key or self.client_cert)

    def source(self, method: str, prompt: str = "") -> ProofSource | None:
        """Returns the source of the method's proof, if it has one. Without an option it asks for the proof,
        or reads standard input.
        """
        if method not in _PROOFS:
            return None
        if self.proof_file == "-":
            return _standard_input()
        if self.proof_file is not None:
            return ProofSource("file", os.path.abspath(self.proof_file))
        if self.proof_env is not None:
            return ProofSource("env", self.proof_env)
        if self.proof_command is not None:
            return ProofSource("command", self.proof_command)
        return _asked(prompt or _PROOFS[method]) if sys.stdin.isatty() else _standard_input()


def read_secret(file: str | None, variable: str, prompt: str) -> str:
    """Returns a password or token of another server: from `file` ('-' is standard input), else from an
    environment variable, else from a prompt. Raises InvalidArgument.
    """
    if file is not None:
        return (_standard_input() if file == "-" else ProofSource("file", file)).read()
    return (ProofSource("env", variable) if os.environ.get(variable) else _asked(prompt)).read()


def read_server_token(file: str | None, variable: str) -> str:
    """Returns a token as `read_secret` does. Raises Failure unless it is one word that fits into a header."""
    token = read_secret(file, variable, "token").strip()
    if not token or not token.isascii() or not token.isprintable() or " " in token:
        raise Failure(
            "the input is not a valid token", advice="the file of --token-file must contain only the token"
        )
    return token


def _asked(prompt: str) -> ProofSource:
    return ProofSource("text", click.prompt(prompt, hide_input=True, err=True))


def _standard_input() -> ProofSource:
    with failures():
        return ProofSource("text", user_files.read_text("-", PROOF_BYTES_MAX))
