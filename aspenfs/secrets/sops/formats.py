"""The formats of SOPS files: by name, by file name, and from one to another.

A binary file is encrypted as JSON with one value, `data`.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.secrets.age.keys import text_of
from aspenfs.secrets.sops import dotenv_sheet, flat, ini_sheet, json_sheet, yaml_scalars, yaml_sheet
from aspenfs.secrets.sops.sheet import METADATA, Sheet, tree
from aspenfs.secrets.sops.values import Value

BINARY: Final = "binary"
_READERS: Final[Mapping[str, Callable[[str], Sheet]]] = {
    "yaml": yaml_sheet.read,
    "json": json_sheet.read,
    "dotenv": dotenv_sheet.read,
    "ini": ini_sheet.read,
    BINARY: json_sheet.read,
}
NAMES: Final = tuple(_READERS)
_ENDINGS: Final = {".yaml": "yaml", ".yml": "yaml", ".json": "json", ".env": "dotenv", ".ini": "ini"}


def of_file(name: str) -> str:
    """The format that a file's name stands for. Letter case counts, as in sops."""
    return next((format for ending, format in _ENDINGS.items() if name.endswith(ending)), BINARY)


def read_encrypted(format: str, data: bytes) -> Sheet:
    text = text_of(data).replace("\r\n", "\n")
    return _READERS[format](text if "\n" in text else text.replace("\r", "\n"))


def is_encrypted_as(format: str, data: bytes) -> bool:
    """Whether `data` is an encrypted file of that format, and no encrypted binary file."""
    try:
        sheet = read_encrypted(format, data)
        is_binary = data.lstrip().startswith(b"{") and json.loads(data).keys() == {"data", METADATA}
    except (errors.AspenError, ValueError):
        return False
    return sheet.metadata is not None and not is_binary


def read_plain(format: str, data: bytes) -> Sheet:
    """InvalidArgument, too, if it is encrypted already."""
    if format == BINARY:
        sheet: Sheet = json_sheet.read('{\n\t"data": ""\n}\n')
        sheet.slots[0].value = data.decode("utf-8", "surrogateescape")
        return sheet
    sheet = read_encrypted(format, data)
    if sheet.metadata is not None:
        raise errors.InvalidArgument(f"encrypted already: it has the metadata of SOPS ({METADATA})")
    return sheet


def plain(format: str, sheet: Sheet, values: Sequence[Value]) -> bytes:
    if format == BINARY:
        return _binary(data(sheet, values))
    return sheet.render(values).encode("utf-8", "surrogateescape")


def _binary(found: Mapping[str, Any]) -> bytes:
    value = found.get("data")
    if not isinstance(value, str):
        raise errors.InvalidArgument("not an encrypted binary file: the value `data` is missing")
    return value.encode("utf-8", "surrogateescape")


def data(sheet: Sheet, values: Sequence[Value]) -> dict[str, Any]:
    """The values of the first document."""
    first = [at for at, slot in enumerate(sheet.slots) if not slot.document]
    found = tree([sheet.slots[at] for at in first], [values[at] for at in first])
    return dict(yaml_sheet.merged(found)) if sheet.format == "yaml" else found


def write(format: str, found: Any) -> bytes:
    """Values as a file of another format. InvalidArgument if it has no way to write them."""
    match format:
        case "yaml":
            return yaml_scalars.block(found).encode() if found else b"{}\n"
        case "json":
            return (json.dumps(found, indent="\t", ensure_ascii=False) + "\n").encode()
        case _ if isinstance(found, list):
            raise errors.InvalidArgument(f"a list has no place in a file of the format {format}")
        case "binary":
            return _binary(found)
    for name, value in found.items():
        if isinstance(value, Mapping | list) != (format == "ini") or isinstance(value, list):
            raise errors.InvalidArgument(f"{name}: has no place in a file of the format {format}")
    if format == "ini":
        text = ini_sheet.write(found)
    else:
        text = "".join(f"{name}={value}\n" for name, value in flat.flatten(found))
    return text.encode("utf-8", "surrogateescape")
