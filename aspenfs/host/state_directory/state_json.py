"""Parses the JSON files of a state directory, each of which has the number of its format."""

from pathlib import Path
from typing import Any

from aspenfs.errors import Corrupt
from aspenfs.formats import strict_json


def parse(content: bytes, path: Path | str, known_format: int) -> Any:
    """Returns the fields of the file `path`. Raises Corrupt if it has another format than `known_format`.

    Malformed content raises ValueError, KeyError or TypeError, as a bad field does in the caller's code. The
    caller reports both with the advice for its file.
    """
    fields = strict_json.loads(content)
    if fields["format"] != known_format:
        cause = f"the file has format {fields['format']!r}, but this release reads only format {known_format}"
        raise Corrupt(str(path), 0, cause, "use the release of aspenfs that wrote it")
    return fields
