"""The Jinja filters of the page of changes."""

from collections.abc import Mapping
from typing import Any, Final

from aspenfs.formats.text import from_json_bytes


def changed_path(line: Mapping[str, Any]) -> str:
    return from_json_bytes(line, "path").decode(errors="backslashreplace")


FILTERS: Final = {"changed_path": changed_path}
