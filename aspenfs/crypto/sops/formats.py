"""Selects the format of a SOPS file by name or file extension, and converts between formats.

A binary file is encrypted as JSON with one value, `data`.
"""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.crypto.sops import (
    dotenv_document,
    flat_metadata,
    ini_document,
    json_document,
    yaml_document,
    yaml_scalars,
)
from aspenfs.crypto.sops.document import METADATA, SopsDocument, tree
from aspenfs.crypto.sops.values import Value
from aspenfs.formats.text import decode_text

BINARY: Final = "binary"
_READERS: Final[Mapping[str, Callable[[str], SopsDocument]]] = {
    "yaml": yaml_document.read,
    "json": json_document.read,
    "dotenv": dotenv_document.read,
    "ini": ini_document.read,
    BINARY: json_document.read,
}
NAMES: Final = tuple(_READERS)
_ENDINGS: Final = {".yaml": "yaml", ".yml": "yaml", ".json": "json", ".env": "dotenv", ".ini": "ini"}
# Matches a dotenv file whose line ends are still LF, as `sops` wrote them. A CR in it is part of a value.
_UNCONVERTED: Final = re.compile(r"^sops_mac=[^\r\n]*\n", re.MULTILINE)


def of_file(name: str) -> str:
    """Returns the format for a file name's extension, or binary for an unknown one. Case matters, as in
    `sops`.
    """
    return next((format for ending, format in _ENDINGS.items() if name.endswith(ending)), BINARY)


def read_encrypted(format: str, data: bytes, *, keeps_cr: bool = False) -> SopsDocument:
    """Parses a file. With `keeps_cr`, a CR at the end of a dotenv line is part of the value, as in `sops`."""
    text = decode_text(data)
    if format == "dotenv" and "\n" in text and (keeps_cr or _UNCONVERTED.search(text)):
        return dotenv_document.read(text)
    text = text.replace("\r\n", "\n")
    return _READERS[format](text if "\n" in text else text.replace("\r", "\n"))


def is_encrypted_as(format: str, data: bytes) -> bool:
    """Returns whether `data` is a SOPS file in `format`. The JSON wrapper of a binary file does not count."""
    try:
        sheet = read_encrypted(format, data)
        is_binary = data.lstrip().startswith(b"{") and json.loads(data).keys() == {"data", METADATA}
    except errors.AspenError, ValueError:
        return False
    return sheet.metadata is not None and not is_binary


def read_plain(format: str, data: bytes, *, keeps_cr: bool = False) -> SopsDocument:
    """Parses a file that is to be encrypted. Raises InvalidArgument if it is malformed or already
    encrypted.
    """
    if format == BINARY:
        sheet: SopsDocument = json_document.read('{\n\t"data": ""\n}\n')
        sheet.slots[0].value = data.decode("utf-8", "surrogateescape")
        return sheet
    sheet = read_encrypted(format, data, keeps_cr=keeps_cr)
    if sheet.metadata is not None:
        raise errors.InvalidArgument(f"the file is already encrypted: it has SOPS metadata ({METADATA})")
    return sheet


def plain(format: str, sheet: SopsDocument, values: Sequence[Value]) -> bytes:
    """Returns the decrypted file: `sheet` with `values` in its slots, or the bytes of a binary file."""
    if format == BINARY:
        return _binary(data(sheet, values))
    return sheet.render(values).encode("utf-8", "surrogateescape")


def _binary(found: Mapping[str, Any]) -> bytes:
    value = found.get("data")
    if not isinstance(value, str):
        raise errors.InvalidArgument("not an encrypted binary file: the value `data` is missing")
    return value.encode("utf-8", "surrogateescape")


def data(sheet: SopsDocument, values: Sequence[Value]) -> dict[str, Any]:
    """Returns `values` as a nested mapping; of a multi-document YAML file, only those of the first
    document.
    """
    first = [at for at, slot in enumerate(sheet.slots) if not slot.document]
    nested = tree([sheet.slots[at] for at in first], [values[at] for at in first])
    return dict(yaml_document.resolve_merge_keys(nested)) if sheet.format == "yaml" else nested


def write(format: str, found: Any) -> bytes:
    """Serializes values as a new file in `format`. Raises InvalidArgument if the format cannot represent
    them.
    """
    match format:
        case "yaml":
            return yaml_scalars.block(found).encode() if found else b"{}\n"
        case "json":
            return (json.dumps(found, indent="\t", ensure_ascii=False) + "\n").encode()
        case _ if isinstance(found, list):
            raise errors.InvalidArgument(f"a list cannot be written in the {format} format")
        case "binary":
            return _binary(found)
    # INI needs a mapping for each section, and dotenv only scalars.
    for name, value in found.items():
        if isinstance(value, Mapping | list) != (format == "ini") or isinstance(value, list):
            raise errors.InvalidArgument(f"{name}: cannot be written in the {format} format")
    if format == "ini":
        text = ini_document.write(found)
    else:
        text = "".join(f"{name}={value}\n" for name, value in flat_metadata.flatten(found))
    return text.encode("utf-8", "surrogateescape")
