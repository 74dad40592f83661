"""Turns the contents of --env and --env-file into variables.

An input that gives the program nothing that it is likely to use gets a warning with the option that was
probably meant. The variables never depend on such a guess, and no message repeats a value.
"""

import codecs
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from aspenfs import errors
from aspenfs.console.output import Failure, escape_bytes
from aspenfs.features.secrets.cli.run.process import shown
from aspenfs.features.secrets.cli.run.readings import Reading, Shape, shape_of
from aspenfs.features.secrets.core.kv.environment import VARIABLE_BYTES_MAX, variable_text
from aspenfs.features.secrets.core.kv.rows import SecretValue
from aspenfs.host import user_files


class Secret(NamedTuple):
    """A file that gives variables: its fields, its lines if it `is_env_file`, or all of it as `variable`."""

    path: str
    variable: str = ""
    fetch: Callable[[str], Reading] | None = None  # reads `path`, if that is no file
    is_env_file: bool = False
    typed: str = ""  # the path of a .env file as it was given, unless it names a secret


class InputVariables(NamedTuple):
    values: Mapping[bytes, bytes]  # by name
    warnings: Sequence[str]


def variables_of_each(secrets: Sequence[Secret], readings: Mapping[str, Reading]) -> list[InputVariables]:
    """Returns what each input gives, in their order. `readings` is by path. Raises as `variables_of` does."""
    of_env = {
        secret: variables_of(secret, readings[secret.path]) for secret in secrets if not secret.is_env_file
    }
    stronger: dict[bytes, bytes] = {}
    for secret in secrets:
        if secret in of_env:
            stronger.update(of_env[secret].values)
    weaker: dict[bytes, bytes] = {}
    per_input = []
    for secret in secrets:
        variables = of_env.get(secret) or variables_of(secret, readings[secret.path], weaker, stronger)
        weaker.update(variables.values)
        per_input.append(variables)
    return per_input


def variables_of(
    secret: Secret, reading: Reading, weaker: Mapping[bytes, bytes] = {}, stronger: Mapping[bytes, bytes] = {}
) -> InputVariables:
    """Returns what an input gives. Raises Failure if it is broken, or execve(2) could not pass a variable.

    References in a .env file also see the variables of earlier files (`weaker`) and of --env (`stronger`).
    """
    path = shown(secret.path)
    if secret.is_env_file:
        variables = _of_env_file(path, reading.content, weaker, stronger)
    elif secret.variable:
        variables = _of_whole_content(path, secret.variable, reading)
    else:
        variables = _of_fields(path, reading.content)
    for name, value in variables.values.items():
        _check(path, name, value)
    return variables


def _of_env_file(
    path: str, content: bytes, weaker: Mapping[bytes, bytes], stronger: Mapping[bytes, bytes]
) -> InputVariables:
    from aspenfs.features.secrets.service.env_files import read_env  # imported late, to keep --env fast

    if shape_of(content) is Shape.FIELDS:
        raise Failure(f"{path} is a JSON object, not a .env file", advice=f"use --env {path}")
    try:
        text = user_files.decode(content, path)
    except errors.InvalidArgument as error:
        raise Failure(str(error)) from None
    try:
        file = read_env(
            text, expands=True, inherited=os.environ, weaker=_decoded(weaker), stronger=_decoded(stronger)
        )
    except errors.InvalidArgument as error:
        raise Failure(f"{path}: {error}") from None
    if "sops_mac" in file.fields:
        raise Failure(f"{path} is encrypted by SOPS", advice="use `aspen secrets sops exec-env`")
    warnings = [f"{path}: {difference.warning(lines)}" for difference, lines in file.differences.items()]
    if not file.fields:
        warnings.append(f"{path} has no line NAME=VALUE, so the program gets no variables from it")
    values = {name.encode(): value.encode(errors="surrogateescape") for name, value in file.fields.items()}
    return InputVariables(values, warnings)


def _decoded(variables: Mapping[bytes, bytes]) -> dict[str, str]:
    """Decodes variables, and loses no byte of a password that is not UTF-8."""
    return {
        name.decode(errors="surrogateescape"): value.decode(errors="surrogateescape")
        for name, value in variables.items()
    }


def _of_whole_content(path: str, variable: str, reading: Reading) -> InputVariables:
    warnings = []
    name = shown(variable)
    if reading.shape is Shape.EMPTY:
        warnings.append(f"{path} is empty, so {name} gets no value from it")
    elif reading.shape is Shape.FIELDS:
        # Some programs do take a JSON document in one variable, but hardly {"password": …} in PGPASSWORD.
        fields = SecretValue.of_file(reading.content).fields()
        is_named_after_field = any(variable.lower().endswith(field.lower()) for field in fields)
        if len(fields) == 1 or is_named_after_field:
            warnings.append(
                f"{name} gets a whole JSON object; for one field, use --env {name}={path}.d/FIELD"
            )
    elif reading.shape is Shape.TEXT and variable.encode() in _as_env_file(reading.content):
        warnings.append(f"{name} gets a whole .env file; for its variables, use --env-file {path}")
    elif _is_line_with_newline(reading.content) and shape_of(reading.content) is Shape.TEXT:
        warnings.append(_newline_warning(name, path))
    return InputVariables({variable.encode(): reading.content}, warnings)


def _is_line_with_newline(value: bytes) -> bool:
    """Whether a value is one line with its newline, as echo(1) writes a password. A PEM file has several."""
    return value.endswith(b"\n") and value.count(b"\n") == 1


def _newline_warning(name: str, path: str) -> str:
    """Returns the warning for a value that ends with a newline.

    The newline stays, since it may be part of a key with which data is encrypted already.
    """
    return (
        f"{name} ends with a newline in {path}, and the program gets that too; if that is not intended, "
        'store the value again without it, as `printf %s "$(COMMAND)"` prints it'
    )


def _as_env_file(content: bytes) -> Mapping[bytes, bytes]:
    try:
        return _of_env_file("", content, {}, {}).values
    except Failure:
        return {}


def _of_fields(path: str, content: bytes) -> InputVariables:
    warnings = []
    values = _encoded(SecretValue.of_file(content).fields())
    shape = shape_of(content)
    is_like_json = content.removeprefix(codecs.BOM_UTF8).lstrip().startswith(b"{")
    if shape is Shape.EMPTY or (shape is Shape.TEXT and is_like_json):
        warnings.append(f"{path} is empty or invalid JSON, so the program gets no fields from it")
    elif shape is Shape.TEXT:
        warnings.append(
            f"{path} has no fields, so the program gets only the variable 'value': use --env-file for a .env "
            "file, --env NAME=SECRET for a single value, or `aspen secrets put --from-file` to import YAML"
        )
    else:
        for name, value in values.items():
            if _is_line_with_newline(value):
                warnings.append(_newline_warning(escape_bytes(name, limit=80), path))
    return InputVariables(values, warnings)


def _encoded(fields: Mapping[str, Any]) -> dict[bytes, bytes]:
    """Returns the bytes that the fields' own files have."""
    return {
        name.encode(errors="surrogatepass"): variable_text(value).encode(errors="surrogatepass")
        for name, value in fields.items()
    }


def _check(path: str, name: bytes, value: bytes) -> None:
    if not name or b"=" in name or b"\0" in name:
        reason = "not a valid variable name"
    elif b"\0" in value:
        reason = "a variable cannot contain a NUL byte"
    elif len(name) + 1 + len(value) > VARIABLE_BYTES_MAX:
        reason = "a variable must be smaller than 128 KiB"
    else:
        return
    raise Failure(
        f"'{escape_bytes(name, limit=80)}' of {path}: {reason}",
        advice="let the program read the value from a file, "
        "and pass other fields with --env NAME=SECRET.d/FIELD",
    )
