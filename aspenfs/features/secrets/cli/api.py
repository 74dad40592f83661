"""`aspen secrets read|write|list|delete`: requests to any path of Vault's API, like Vault's commands of these
names.
"""

import json
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import Failure, failures, print_bytes, print_json
from aspenfs.features.secrets.cli.secrets import ask
from aspenfs.host import strict_json


def read_fields(words: Sequence[str]) -> dict[str, Any]:
    """Parses `NAME=VALUE` arguments into fields. A value of `-` reads standard input, and `@FILE` reads a
    file.

    A NAME without `=` prompts for the value. A single `-` reads all fields as a JSON object from standard
    input.
    """
    if list(words) == ["-"]:
        return _object(sys.stdin.buffer.read())
    fields: dict[str, Any] = {}
    for word in words:
        name, given, value = word.partition("=")
        if not name:
            raise click.UsageError(f"{word!r} is not NAME=VALUE")
        if name in fields:
            raise click.UsageError(f"{name} comes twice")
        if not given:
            value = click.prompt(name, hide_input=True, err=True)
        elif value == "-":
            value = _text(name, sys.stdin.buffer.read())
        elif value.startswith("@"):
            with failures(), open(value[1:], "rb") as source:
                value = _text(name, source.read())
        fields[name] = value
    return fields


def _object(text: bytes) -> dict[str, Any]:
    try:
        value = strict_json.loads(text)
    except ValueError as error:
        raise Failure(f"standard input is not JSON: {error}") from None
    if not isinstance(value, dict):
        raise Failure("standard input is not a JSON object")
    return value


def _text(name: str, value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise Failure(
            f"{name}: is not text",
            advice="send it as base64, or write the bytes into the file below secrets/",
        ) from None


def show(response: Mapping[str, Any], field: str | None, as_json: bool) -> None:
    """Prints a response: its raw body, the one `field`, or all fields as a table or as JSON."""
    if response["body"] is not None:
        print_bytes([response["body"]])
        return
    data = response["auth"] or response["data"]
    if data is None:
        return
    if field is not None:
        if field not in data:
            raise Failure(f"there is no field {field!r}; there are {', '.join(data) or 'none'}")
        value = data[field]
        # Without `color`, click would remove escape sequences from what goes into a pipe.
        click.echo(value if isinstance(value, str) else json.dumps(value), color=True)
    elif as_json:
        print_json(data)
    else:
        width = max(map(len, data), default=0)
        for name, value in data.items():
            click.echo(f"{name:<{width}}  {value if isinstance(value, str) else json.dumps(value)}")


_field = click.option("--field", metavar="NAME", help="Print this field alone, and a newline.")


@click.command("read")
@click.argument("path")
@click.argument("fields", nargs=-1, metavar="[NAME=VALUE]...")
@_field
@json_option
@click.pass_obj
def read(settings: GlobalOptions, path: str, fields: Sequence[str], field: str | None, as_json: bool) -> None:
    """Read PATH, such as pki/cert/ca or sys/mounts."""
    show(ask(settings, "read", path, read_fields(fields)), field, as_json)


@click.command("write")
@click.argument("path")
@click.argument("fields", nargs=-1, metavar="[NAME=VALUE]...")
@_field
@json_option
@click.pass_obj
def write(
    settings: GlobalOptions, path: str, fields: Sequence[str], field: str | None, as_json: bool
) -> None:
    """Write fields to PATH.

    NAME=VALUE sends VALUE, NAME=@FILE a file's text, NAME=- standard input; NAME alone is asked for without
    showing what you type. A single - reads all fields as one JSON object from standard input.
    """
    show(ask(settings, "update", path, read_fields(fields)), field, as_json)


@click.command("list")
@click.argument("path")
@json_option
@click.pass_obj
def list_(settings: GlobalOptions, path: str, as_json: bool) -> None:
    """List what lies below PATH."""
    keys = (ask(settings, "list", path)["data"] or {}).get("keys", [])
    if as_json:
        print_json(keys)
    else:
        for key in keys:
            click.echo(key)


@click.command("delete")
@click.argument("path")
@click.pass_obj
def delete(settings: GlobalOptions, path: str) -> None:
    """Delete PATH."""
    ask(settings, "delete", path)
