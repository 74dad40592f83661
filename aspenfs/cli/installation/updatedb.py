"""Keeps the updatedb(8) of plocate and mlocate out of the mounts. The package's postinst runs this module.

Otherwise it walks every snapshot and repository each night, and records the names of secrets. Its
configuration includes no other files, so one word is added to it.
"""

import re
import shutil
from pathlib import Path
from typing import Final

from aspenfs.host import user_files

CONFIGURATION: Final = "etc/updatedb.conf"
_TYPE: Final = b"fuse.aspen"
_PRUNEFS: Final = re.compile(rb'^[ \t]*PRUNEFS[ \t]*=[ \t]*"([^"\n]*)"', re.MULTILINE)


def exclude_mounts(root: Path, *, undo: bool = False) -> None:
    """Adds the mounts' type to PRUNEFS, or with `undo` removes it, and prints the change. Raises OSError."""
    path = (root / CONFIGURATION).resolve()
    if not path.is_file() or not path.is_relative_to(root.resolve()):  # an image's link may lead out of it
        return
    text = path.read_bytes()
    match = _PRUNEFS.search(text)
    is_listed = bool(match and _TYPE in match[1].split())
    if undo != is_listed:  # the file already is as wanted
        return
    if match:
        types = re.sub(b" ?" + re.escape(_TYPE), b"", match[1]) if undo else match[1] + b" " + _TYPE
        text = text[: match.start(1)] + types + text[match.end(1) :]
    else:
        text += b'\nPRUNEFS="%s"\n' % _TYPE
    fresh = Path(shutil.copy2(path, path.with_name(f".{path.name}.new")))
    fresh.write_bytes(text)
    user_files.sync(fresh)
    fresh.replace(path)
    print(f"PRUNEFS in {path} {'no longer' if undo else 'now'} has {_TYPE.decode()}")


if __name__ == "__main__":
    exclude_mounts(Path("/"))
