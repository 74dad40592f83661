"""`aspen secrets read|write|list|delete`: requests to any path of Vault's API, like Vault's commands of these
names.
"""

import os
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from aspenfs import errors
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import Failure, failures, print_bytes, print_json
from aspenfs.console.properties import Property, declare
from aspenfs.errors import Reason
from aspenfs.features.access.cli.requests import ask
from aspenfs.features.secrets.cli.completion import ApiPath
from aspenfs.features.secrets.cli.output_file import OutputFile, output_option
from aspenfs.formats import exact_json, strict_json
from aspenfs.formats.text import not_text
from aspenfs.host import user_files
from aspenfs.limits import CONTROL_FRAME_BYTES_MAX

_OTHER_FILES = "`aspen secrets put` and `patch` take a .env or YAML file with --from-file"


def read_fields(words: Sequence[str]) -> dict[str, Any]:
    """Parses `NAME=VALUE` arguments into fields. A value of `-` reads standard input, and `@FILE` reads a
    file.

    A NAME without `=` prompts for the value. `-` or `@FILE` alone reads fields from a JSON object.
    """
    if sum(map(reads_standard_input, words)) > 1:
        raise click.UsageError("standard input can be read only once")
    fields: dict[str, Any] = {}
    for word in words:
        with failures():
            new_fields = _fields_of(word)
        if twice := new_fields.keys() & fields.keys():
            raise click.UsageError(f"field {min(twice)} is given twice")
        fields |= new_fields
    return fields


def reads_standard_input(word: str) -> bool:
    return word.split("=", 1)[-1] in ("-", "@-", "@/dev/stdin")


def _fields_of(word: str) -> dict[str, Any]:
    name, equals, value = word.partition("=")
    if word == "-" or (word.startswith("@") and (not equals or os.path.isfile(word[1:]))):
        return _object(word.removeprefix("@"))
    if not name:
        raise click.UsageError(f"{word!r} must have the form NAME=VALUE")
    if name.startswith("{") or (not equals and re.search(r"[./]", name) and os.path.exists(name)):
        raise click.UsageError(
            f"specify NAME=VALUE or NAME=@FILE, or a JSON object as @FILE or -; {_OTHER_FILES}"
        )
    if not equals:
        return {name: click.prompt(name, hide_input=True, err=True)}
    if value == "-" or value.startswith("@"):
        return {name: _text(name, user_files.read_bytes(value.removeprefix("@"), CONTROL_FRAME_BYTES_MAX))}
    return {name: value[1:] if value.startswith("\\@") else value}


def _object(file: str) -> dict[str, Any]:
    try:
        value = strict_json.loads(user_files.read_bytes(file, CONTROL_FRAME_BYTES_MAX))  # also UTF-16
    except UnicodeDecodeError as error:
        line = 1 + error.object.count(b"\n", 0, error.start)
        raise errors.InvalidArgument(f"{user_files.name_of(file)}: {not_text(line)}") from None
    except ValueError as error:
        raise Failure(f"{user_files.name_of(file)} is not valid JSON: {error}", advice=_OTHER_FILES) from None
    if not isinstance(value, dict):
        raise Failure(f"{user_files.name_of(file)} is not a JSON object")
    return value


def _text(name: str, value: bytes) -> str:
    """Returns a value as text that has exactly these bytes, because a secret must come back unchanged."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        raise Failure(
            f"{name}: the value is not valid UTF-8 text",
            advice="use iconv, send it as base64, or write the bytes into the file below secrets/",
        ) from None
    if text.startswith("\ufeff") or "\0" in text[:2]:
        click.echo(f"aspen: {name} has a byte order mark or looks like UTF-16; it is sent as it is", err=True)
    return text


def show(response: Mapping[str, Any], field: str | None, as_json: bool, raw: bool = False) -> None:
    """Prints a response: its raw body, the one `field`, or all fields as a table or as JSON."""
    if response["body"] is not None:
        print_bytes([response["body"]])
        return
    data = response["auth"] or response["data"]
    if data is None:
        if field is not None:
            raise Failure(f"the request succeeded, but its response is empty: there is no field {field!r}")
        return
    if field is not None:
        if field not in data:
            raise Failure(f"there is no field {field!r}; available fields: {', '.join(data) or 'none'}")
        value = data[field]
        # Without `color`, click would remove escape sequences from what goes into a pipe.
        click.echo(value if isinstance(value, str) else exact_json.dumps(value), nl=not raw, color=True)
    elif as_json:
        print_json(data)
    else:
        width = max(map(len, data), default=0)
        for name, value in data.items():
            click.echo(f"{name:<{width}}  {value if isinstance(value, str) else exact_json.dumps(value)}")


def _check_raw(context: click.Context, _: click.Parameter, raw: bool) -> bool:
    if raw and not isinstance(context.params.get("field"), str):
        raise click.UsageError("--raw needs --field")
    return raw


field_option = click.option(
    "--field", metavar="NAME", is_eager=True, help="Print only this field, followed by a newline."
)
raw_option = click.option(
    "--raw", is_flag=True, callback=_check_raw, help="Omit the trailing newline from the output of --field."
)


@click.command("read")
@click.argument("path", type=ApiPath(only_reads=True))
@click.argument("fields", nargs=-1, metavar="[NAME=VALUE]...")
@field_option
@raw_option
@json_option
@click.pass_obj
def read(
    settings: GlobalOptions,
    path: str,
    fields: Sequence[str],
    field: str | None,
    as_json: bool,
    raw: bool = False,
) -> None:
    """Read PATH of Vault's API, such as pki/cert/ca or sys/mounts."""
    try:
        answer = ask(settings, "read", path, read_fields(fields))
    except Failure as failure:
        if failure.reason == Reason.NOT_AN_API_PATH:
            failure.advice = f"`aspen secrets get {shlex.quote(path)}` prints a secret"
        raise
    show(answer, field, as_json, raw)


@click.command("write")
@click.argument("path", type=ApiPath())
@click.argument("fields", nargs=-1, metavar="[NAME=VALUE]...")
@field_option
@raw_option
@output_option
@json_option
@click.pass_obj
def write(
    settings: GlobalOptions,
    path: str,
    fields: Sequence[str],
    field: str | None,
    as_json: bool,
    raw: bool = False,
    output: Path | None = None,
) -> None:
    """Write fields to PATH of Vault's API. To store a secret, use `aspen secrets put`.

    NAME=VALUE sends VALUE, NAME=@FILE a file's text, NAME=- standard input; NAME alone prompts without
    showing what you type. @FILE or - alone reads fields from a JSON object.

    Use --output for a response that you get only once, such as a token, key shares or a private key.
    """
    data = read_fields(fields)
    advice = "the request has taken effect, but its response was lost"
    with OutputFile(output) as destination:
        destination.defer_signals()
        response = ask(settings, "update", path, data)
        answer = response["auth"] or response["data"]
        is_field_missing = answer and field is not None and field not in answer
        if output is not None and is_field_missing:  # a typo must not cost the only copy of a key
            with destination.capture(advice):
                show(response, None, as_json=True)
            raise Failure(
                f"there is no field {field!r}; available fields: {', '.join(answer)}",
                advice=f"the request has taken effect, and {output} contains the full response",
            )
        with destination.capture(advice):
            show(response, field, as_json, raw)


@click.command("list")
@click.argument("path", type=ApiPath(only_reads=True))
@json_option
@click.pass_obj
def list_(settings: GlobalOptions, path: str, as_json: bool) -> None:
    """List PATH of Vault's API. To list secrets, use `aspen secrets ls`."""
    try:
        keys = (ask(settings, "list", path)["data"] or {}).get("keys", [])
    except Failure as failure:
        if failure.reason != Reason.NOT_AN_API_PATH:
            raise
        # The path names a folder of secrets, such as secret/app. The API lists it as secret/metadata/app.
        mount = ask(settings, "read", f"sys/internal/ui/mounts/{path.strip('/')}")["data"]["path"]
        listed = f"{mount}metadata/{path.strip('/')[len(mount) :]}"
        keys = ask(settings, "list", listed, missing=f"there are no secrets below {path}")["data"]["keys"]
    if as_json:
        print_json(keys)
    else:
        for key in keys:
            click.echo(key)


@declare(Property.DESTRUCTIVE)
@click.command("delete")
@click.argument("path", type=ApiPath())
@click.pass_obj
def delete(settings: GlobalOptions, path: str) -> None:
    """Delete PATH of Vault's API. To delete a secret, use `aspen secrets rm`."""
    try:
        ask(settings, "delete", path)
    except Failure as failure:
        if failure.reason == Reason.NOT_AN_API_PATH:
            failure.advice = f"`aspen secrets rm {shlex.quote(path)}` deletes the newest version of a secret"
        raise
