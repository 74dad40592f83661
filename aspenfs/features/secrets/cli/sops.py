"""`aspen secrets sops`: encrypts, decrypts and edits SOPS files, with the commands and options of sops(1).

It needs no daemon. Keys are found in `sops_keys.py`, files are written in `sops_files.py`, and the
format is implemented in `crypto/sops/file.py` and its folder.
"""

import ast
import contextlib
import os
import re
import resource
import sys
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.console.output import EXIT_CODES_HELP, Failure, failures, flush, print_bytes
from aspenfs.console.properties import Property, declare
from aspenfs.crypto.sops import creation_rules, file, flat_metadata, formats
from aspenfs.crypto.sops.metadata import MasterKey, SopsMetadata
from aspenfs.crypto.sops.selection import RULES, EncryptionRule
from aspenfs.features.secrets.cli.editor import editor, private_directory, run_editor
from aspenfs.features.secrets.cli.sops_files import write_file
from aspenfs.features.secrets.cli.sops_keys import PLACES_HELP, identities, unwrap
from aspenfs.host import presence, user_files
from aspenfs.host.system import SystemClock, SystemEntropy

_ENTROPY = SystemEntropy()
_CLOCK = SystemClock()
_BYTES_MAX: Final = 64 << 20  # of a file: it takes up to fifteen times as much memory
# One part of --extract: a quoted name or a number, in brackets.
_PART: Final = re.compile(r"""\[\s*("(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|[0-9]+)\s*\]""")

Command = Callable[..., None]


@declare(Property.ANY_HOST)
@click.group(
    epilog=f"""\b
Try:
  aspen secrets sops encrypt -i --age age1… app.enc.yaml
  aspen secrets sops edit app.enc.yaml
  aspen secrets sops decrypt --extract '["db"]["password"]' app.enc.yaml
  aspen secrets sops exec-env app.env 'printenv TOKEN'

{PLACES_HELP}
{EXIT_CODES_HELP}"""
)
def sops() -> None:
    """SOPS files: values encrypted for age recipients, everything else as it was written."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, hard_limit))  # a core dump would hold keys and plaintext


# --- what commands have in common ---


@dataclass(frozen=True, slots=True)
class _File:
    """An input file: its `name` as typed ('-' is stdin), and the `format` of its content."""

    name: str
    format: str

    @classmethod
    def of(cls, name: str, input_type: str | None, called: str | None = None) -> _File:
        """Finds a file's format: by --input-type, or else by its name or that of --filename-override."""
        if name == "-" and not (input_type or called):
            raise click.UsageError("the format of stdin is unknown: use --input-type")
        source = cls(name, input_type or formats.of_file(called or name))
        # Release 0.2.0 ignored the case of a suffix, and encrypted app.YAML as YAML. A file that is encrypted
        # in that former format is still read in it.
        former = formats.of_file((called or name).lower())
        if not input_type and former != source.format and name != "-" and os.path.isfile(name):
            with failures():
                if formats.is_encrypted_as(former, source.read()):
                    return cls(name, former)
        return source

    def read(self) -> bytes:
        return user_files.read_bytes(self.name, _BYTES_MAX)

    def open(self, keys: Sequence[str]) -> file.DecryptedSopsFile:
        data = self.read()
        private_keys = identities(keys, os.environ)
        with _named(self.name):
            return file.open_file(data, self.format, private_keys, unwrap)


@contextlib.contextmanager
def _named(name: str) -> Generator[None]:
    """Prefixes the errors raised in the block with the file name `name`."""
    try:
        yield
    except (errors.InvalidArgument, errors.AccessDenied, errors.NotSupported, errors.NotFound) as error:
        raise type(error)(f"{name}: {error}") from None


def _write(data: bytes, source: str, in_place: bool, output: str | None, mode: int) -> None:
    """Writes `data` to `source` if `in_place`, to `output` if given, and otherwise to stdout."""
    if in_place and output:
        raise click.UsageError("--in-place and --output cannot be combined")
    if in_place and source == "-":
        raise click.UsageError("--in-place cannot be used with stdin")
    descriptor = None if in_place else user_files.output_descriptor(output or "-")
    if descriptor is None:
        write_file(Path(output or source), data, mode)
    elif descriptor == 1:  # stdout
        print_bytes([data])
        flush()
    else:
        with open(descriptor, "wb", closefd=False) as opened:
            opened.write(data)


def _options(*options: Callable[[Command], Command]) -> Callable[[Command], Command]:
    def add(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return add


_TYPES = click.Choice(formats.NAMES)
_input_type = click.option(
    "--input-type", type=_TYPES, help="The input format. Default: detected from the file name."
)
_output_type = click.option(
    "--output-type", type=_TYPES, help="The format to write. Default: the format of the input file."
)
_keys = click.option(
    "-I", "--identity", "keys", metavar="FILE", multiple=True, help="Read age identities from this file."
)
_output = _options(
    click.option(
        "-i", "--in-place", is_flag=True, help="Overwrite the input file instead of writing to stdout."
    ),
    click.option("--output", metavar="FILE", help="Write into FILE instead of stdout."),
)
_called = click.option(
    "--filename-override",
    "called",
    metavar="NAME",
    help="Use this file name to choose the format and the creation rules.",
)
_for_whom = _options(
    click.option(
        "-a",
        "--age",
        metavar="RECIPIENTS",
        multiple=True,
        envvar="SOPS_AGE_RECIPIENTS",
        help="The recipients (age1…), separated by commas. Default: the recipients in .sops.yaml.",
    ),
    click.option(
        "--config",
        metavar="FILE",
        help="Read the creation rules from this file. Default: the nearest .sops.yaml.",
    ),
    *(
        click.option(f"--{rule.replace('_', '-')}", metavar="TEXT", help=f"Encrypt {words}.")
        for rule, words in zip(
            RULES,
            (
                "all but those below a name with this suffix",
                "those below a name with this suffix",
                "all but those below a name that matches",
                "those below a name that matches",
                "all but those below a comment that matches",
                "those below a comment that matches",
            ),
            strict=True,
        )
    ),
    click.option("--mac-only-encrypted", is_flag=True, help="Leave unencrypted values out of the MAC."),
)


# --- commands ---


@declare(Property.OWN_OUTPUT)
@sops.command("encrypt")
@click.argument("name", metavar="[FILE]", default="-")
@_for_whom
@_input_type
@_output_type
@_called
@_output
def encrypt(
    name: str,
    input_type: str | None,
    output_type: str | None,
    called: str | None,
    in_place: bool,
    output: str | None,
    **choices: Any,
) -> None:
    """Encrypt FILE, or stdin, and print it."""
    with failures():
        source = _File.of(name, input_type, called)
        metadata = _metadata(called or name, **choices)
        plain = source.read()
        format = output_type or source.format
        with _named(name):
            if format != source.format:
                sheet = formats.read_plain(source.format, plain)
                plain = formats.write(format, formats.data(sheet, [slot.value for slot in sheet.slots]))
            data = file.encrypt(plain, format, metadata, _ENTROPY, _CLOCK)
        _write(data, name, in_place, output, 0o644)


def _metadata(
    name: str, age: Sequence[str], config: str | None, mac_only_encrypted: bool, **rules: str | None
) -> SopsMetadata:
    """Returns the recipients and the selection of values for a new file, from the options or else from the
    creation rules.
    """
    groups = [creation_rules.age_group(",".join(age))] if age else []
    chosen = {rule: text for rule, text in rules.items() if text}
    rules_file = Path(config) if config else _rules_above(Path(name))
    if rules_file is None and not groups:
        raise Failure(
            "no recipients were given", advice=f"name recipients with --age, or in a {creation_rules.FILE}"
        )
    metadata = None
    if rules_file is not None:
        path = os.path.relpath(os.path.abspath(name), rules_file.parent.absolute())
        tolerated = [errors.NotFound] if groups else []  # with --age, no rule needs to match
        with contextlib.suppress(*tolerated), _named(str(rules_file)):
            metadata = creation_rules.for_file(path, user_files.read_bytes(rules_file, _BYTES_MAX), groups)
    if metadata is None:
        metadata = creation_rules.metadata(groups, EncryptionRule())
    if chosen:
        metadata = replace(metadata, selection=EncryptionRule.of(chosen))
    if mac_only_encrypted:
        metadata = replace(metadata, selection=replace(metadata.selection, mac_only_encrypted=True))
    return metadata


def _rules_above(name: Path) -> Path | None:
    """Returns the nearest .sops.yaml above the file, or else above the working directory; None if there is
    none.
    """
    for start in (name.absolute().parent, Path.cwd()):
        for folder in (start, *start.parents):
            with suppress(PermissionError):  # a user can inherit a directory that they cannot enter
                if presence.is_file(folder / creation_rules.FILE):
                    return folder / creation_rules.FILE
    return None


@declare(Property.OWN_OUTPUT)
@sops.command("decrypt")
@click.argument("name", metavar="[FILE]", default="-")
@click.option(
    "--extract", metavar="PATH", help='Print only this value or subtree, such as \'["db"]["hosts"][0]\'.'
)
@_keys
@_input_type
@_output_type
@_called
@_output
def decrypt(
    *,
    name: str,
    extract: str | None,
    keys: Sequence[str],
    input_type: str | None,
    output_type: str | None,
    called: str | None,
    in_place: bool,
    output: str | None,
) -> None:
    """Decrypt FILE, or stdin, and print it once its MAC is verified."""
    with failures():
        source = _File.of(name, input_type, called)
        opened = source.open(keys)
        with _named(name):
            format = output_type or source.format
            if extract:
                data = _extracted(opened.data, extract, format)
            else:
                data = opened.plain if format == source.format else formats.write(format, opened.data)
        _write(data, name, in_place, output, 0o600)


def _extracted(data: Any, path: str, format: str) -> bytes:
    for part in _parts(path):
        try:
            data = data[part]
        except KeyError, IndexError, TypeError:
            raise errors.NotFound(f"{part!r} was not found in the file") from None
    if isinstance(data, Mapping | list):
        return formats.write(format, data)
    return _shown(data).encode()


def _shown(value: Any) -> str:
    """Formats a scalar value as text."""
    return value if isinstance(value, str) else "".join(text for _, text in flat_metadata.flatten(value))


def _parts(path: str) -> Sequence[str | int]:
    """Parses an --extract path such as ["a"][0] into its keys and indexes."""
    try:
        parts = [ast.literal_eval(text) for text in _PART.findall(path)]
    except ValueError, SyntaxError:
        parts = []
    if not parts or _PART.sub("", path).strip():
        raise click.UsageError(
            """--extract must consist of quoted names or indexes in brackets, such as '["a"][0]'"""
        )
    return parts


@declare(Property.OWN_OUTPUT)
@sops.command("rotate")
@click.argument("name", metavar="FILE")
@click.option("--add-age", metavar="RECIPIENTS", help="Add these recipients.")
@click.option("--rm-age", metavar="RECIPIENTS", help="Remove these recipients.")
@_keys
@_input_type
@_output
def rotate(
    name: str,
    add_age: str | None,
    rm_age: str | None,
    keys: Sequence[str],
    input_type: str | None,
    in_place: bool,
    output: str | None,
) -> None:
    """Encrypt FILE with a new data key, and choose who can decrypt it."""
    with failures():
        opened = _File.of(name, input_type).open(keys)
        with _named(name):
            metadata = _with_recipients(opened.metadata, add_age or "", rm_age or "")
            data = opened.rotated(metadata, _ENTROPY, _CLOCK)
        _write(data, name, in_place, output, 0o644)


def _with_recipients(metadata: SopsMetadata, added: str, removed: str) -> SopsMetadata:
    gone = {key.recipient for key in creation_rules.age_group(removed)}
    if missing := gone - {key.recipient for key in metadata.master_keys}:
        raise errors.NotFound(f"the file is not encrypted for {', '.join(sorted(missing))}")
    groups = [[key for key in group if key.recipient not in gone] for group in metadata.groups]
    if added and len(groups) > 1:
        raise errors.NotSupported(
            "cannot add a recipient to a file with several key groups: encrypt it again instead"
        )
    present = {key.recipient for key in groups[0]}
    new_keys: list[MasterKey] = [
        key for key in creation_rules.age_group(added) if key.recipient not in present
    ]
    return creation_rules.metadata(
        [[*groups[0], *new_keys], *groups[1:]], metadata.selection, metadata.threshold
    )


@declare(Property.OWN_OUTPUT)
@sops.command("exec-env", context_settings={"allow_interspersed_args": False})
@click.argument("name", metavar="FILE")
@click.argument("command", metavar="COMMAND...", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--pristine", is_flag=True, help="Do not pass on the current environment variables.")
@_keys
@_input_type
def exec_env(
    name: str, command: Sequence[str], pristine: bool, keys: Sequence[str], input_type: str | None
) -> None:
    """Run COMMAND with the values of FILE as its environment. A single argument is run by the shell."""
    with failures():
        opened = _File.of(name, input_type).open(keys)
        with _named(name):
            variables = _variables(opened.data)
        program = ["/bin/sh", "-c", *command] if len(command) == 1 else list(command)
        flush()
        os.execvpe(program[0], program, variables if pristine else {**os.environ, **variables})


def _variables(data: Mapping[str, Any]) -> dict[str, str]:
    variables = {}
    for key, value in data.items():
        name = key.strip().removeprefix("export ").strip()
        if isinstance(value, Mapping | list):
            raise errors.InvalidArgument(f"{key}: a variable cannot hold a list or a mapping")
        text = _shown(value)
        if not name or "=" in name or "\0" in name + text:
            raise errors.InvalidArgument(f"{key!r}: invalid name or value for an environment variable")
        variables[name] = text
    return variables


@declare(Property.OWN_OUTPUT)
@sops.command("edit")
@click.argument("name", metavar="FILE")
@_keys
@_for_whom
@_input_type
def edit(name: str, keys: Sequence[str], input_type: str | None, **choices: Any) -> None:
    """Decrypt FILE in memory, edit it, and encrypt it again.

    A new file is created according to the options or .sops.yaml."""
    with failures():
        source = _File.of(name, input_type)
        if name == "-":
            raise click.UsageError("stdin cannot be edited")
        former = source.read() if presence.exists(name, follow_symlinks=False) else None
        if former is None:
            metadata = _metadata(name, **choices)
            plain = b""
        else:
            private_keys = identities(keys, os.environ)
            with _named(name):
                opened = file.open_file(former, source.format, private_keys, unwrap)
                plain = opened.plain

        def encrypted(text: bytes) -> bytes:
            if former is None:
                return file.encrypt(text, source.format, metadata, _ENTROPY, _CLOCK)
            return opened.changed(text, _ENTROPY, _CLOCK)

        data = _edited(Path(name).name, plain, encrypted)
        if data is None:
            click.echo(f"{name}: nothing was changed", err=True)
            return
        _replace(source, former, data)


def _edited(name: str, plain: bytes, encrypted: Callable[[bytes], bytes]) -> bytes | None:
    """Lets the user edit `plain`, and returns `encrypted` of the result; None if the text is unchanged.

    If the text cannot be encrypted, a user at a terminal may edit it again.
    """
    with private_directory(os.environ) as directory:
        path = directory / name
        path.touch(0o600)
        path.write_bytes(plain)
        while True:
            run_editor(editor(os.environ), path)
            text = user_files.read_bytes(path, _BYTES_MAX)
            if text == plain:
                return None
            try:
                return encrypted(text)
            except errors.InvalidArgument as error:
                click.echo(f"aspen: {name}: {error}", err=True)
                if not (sys.stdin.isatty() and click.confirm("Edit it again?", default=True, err=True)):
                    raise errors.InvalidArgument(f"{name}: nothing was written") from None


def _replace(source: _File, former: bytes | None, data: bytes) -> None:
    """Writes the edited file. If it has changed since `former` was read, writes NAME.edited instead and
    raises Conflict.
    """
    present = source.read() if presence.exists(source.name, follow_symlinks=False) else None
    if present != former:
        beside = f"{source.name}.edited"
        write_file(Path(beside), data, 0o644)
        raise errors.Conflict(
            f"{source.name} was changed meanwhile; your text was encrypted and saved as {beside}"
        )
    write_file(Path(source.name), data, 0o644)


if __name__ == "__main__":
    sops(prog_name="aspen secrets sops")
