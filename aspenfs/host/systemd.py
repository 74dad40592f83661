"""Detects systemd, names the units of a mount, and reads and writes the variables in their INSTANCE.conf.

`system/aspenfs-generator` reads them by the same rules. It is a shell script, because it runs before the disk
with Python may be mounted.
"""

import os
import re
from pathlib import Path
from typing import Final

# The generated mount unit has its name in this variable, for the helpers of mount(8) and umount(8).
MOUNT_UNIT_VARIABLE: Final = "ASPEN_MOUNT_UNIT"


def is_running(root: Path = Path("/")) -> bool:
    return (root / "run/systemd/system").exists()


def instance(mountpoint: str) -> str:
    """Returns what `systemd-escape --path` prints, also on a host without systemd."""
    path = os.fsencode(mountpoint.strip("/"))
    return re.sub(rb"^\.|[^\w:./]", lambda match: b"\\x%02x" % match[0][0], path).decode().replace("/", "-")


def service(mountpoint: str) -> str:
    return f"aspenfs@{instance(mountpoint)}.service"


def mount_unit(mountpoint: str) -> str:
    return f"{instance(mountpoint)}.mount"


def quoted(path: Path | str) -> str:
    """Returns a path as one word of systemd.syntax(7)."""
    escapes = {"\\": "\\\\", '"': '\\"', "%": "%%", "\n": "\\n"}
    return '"' + "".join(escapes.get(character, character) for character in str(path)) + '"'


def unit_states(configuration: Path) -> set[Path]:
    """Returns the state directories that the readable files in this directory name."""
    directories = set()
    for file in configuration.glob("*.conf"):
        values = read_variables(file)
        options = re.findall(r'(?:^|,)state_dir=("[^"]*"|[^,]*)', values.get("ASPEN_OPTIONS", ""))
        state = options[-1].strip('"') if options else values.get("ASPEN_STATE_DIR", "")
        if state.startswith("/"):
            directories.add(Path(os.path.normpath(state)))
    return directories


def read_variables(file: Path) -> dict[str, str]:
    """Returns the last values that an EnvironmentFile= assigns; nothing if it is unreadable."""
    try:
        text = os.fsdecode(file.read_bytes())
    except OSError:
        return {}
    text = re.sub(r"(?m)^[ \t]*[#;].*|\\\n", "", text)  # comments, and the breaks in continued lines
    assignments = re.findall(r"""(?m)^\s*(\w+)[ \t]*=[ \t]*(["']?)(.*?)\2[ \t\r]*$""", text)
    escapes = {"": r"\\(.)", '"': r'\\(["\\`$])'}
    return {
        name: value if quote == "'" else re.sub(escapes[quote], r"\1", value)
        for name, quote, value in assignments
    }


def assignment(name: str, value: str) -> str:
    return '{}="{}"\n'.format(name, re.sub(r'["\\]', r"\\\g<0>", value))
