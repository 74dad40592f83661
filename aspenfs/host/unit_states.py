"""Reads the state directories that the instances of the systemd unit name in their INSTANCE.conf.

`system/aspenfs-generator` reads them by the same rules. It is a shell script, because it runs before the disk
with Python may be mounted.
"""

import os
import re
from contextlib import suppress
from pathlib import Path


def unit_states(configuration: Path) -> set[Path]:
    """Returns the state directories that the readable files in this directory name."""
    found = set()
    for file in configuration.glob("*.conf"):
        with suppress(OSError):
            text = os.fsdecode(file.read_bytes())
            options = re.findall(r'(?:^|,)state_dir=("[^"]*"|[^,]*)', _value("ASPEN_OPTIONS", text))
            state = options[-1].strip('"') if options else _value("ASPEN_STATE_DIR", text)
            if state.startswith("/"):
                found.add(Path(os.path.normpath(state)))
    return found


def _value(name: str, text: str) -> str:
    """Returns the last value that an EnvironmentFile= assigns to a variable, without its quotes."""
    assigned = re.findall(rf"""^\s*{name}[ \t]*=[ \t]*(["']?)(.*?)\1[ \t\r]*$""", text, re.MULTILINE)
    return str(assigned[-1][1]) if assigned else ""
