"""Translates between the names of secrets or keys and the addresses of their pages.

Browsers drop `.` and `..` from a path, so components are escaped as in kv/. Bytes that are not UTF-8 are
surrogates in a name.
"""

from urllib.parse import quote, unquote_to_bytes

from aspenfs.vfs.values import paths


def address_of(name: str, section: str, is_value: bool = False) -> str:
    """A name that ends with a slash is a folder, unless it `is_value`."""
    *above, last = name.encode(errors="surrogateescape").split(b"/")
    parts = [*map(paths.escape, above), paths.escape(last) if last or is_value else b""]
    return f"/{section}/{quote(b'/'.join(parts))}"


def name_in(raw_path: bytes) -> str:
    parts = unquote_to_bytes(raw_path).lstrip(b"/").split(b"/")[1:]
    names = (part if (name := paths.unescape(part)) is None else name for part in parts)
    return b"/".join(names).decode(errors="surrogateescape")
