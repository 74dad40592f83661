"""Formats the fields of a secret as KEY=value lines that sh and systemd's EnvironmentFile= read alike.

Values are in single quotes, and a single quote is in double quotes. No backslash escapes anything: systemd
reads '\\'' differently, and in a locale such as GBK a shell may take a backslash for half of a character.
"""

import re
import shlex
from collections.abc import Mapping
from typing import Final

from aspenfs import errors
from aspenfs.host import exact_json

VARIABLE_BYTES_MAX: Final = 128 * 1024 - 1  # of KEY=value in execve(2): MAX_ARG_STRLEN
_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# A shell refuses or replaces the values of these, or evaluates them: RANDOM='a[$(command)]' runs the command.
_SHELL_NAME: Final = re.compile(
    r"_|BASH(_.*|OPTS|PID)|COMP_WORDBREAKS|DIRSTACK|EPOCH(REALTIME|SECONDS)|E?UID|FUNCNAME|GROUPS|HISTCMD"
    r"|LINENO|MAIL(CHECK|PATH)|OPTIND|PIPESTATUS|PPID|PROMPT_COMMAND|PS[0-4]|S?RANDOM|SECONDS|SHELLOPTS|SHLVL"
)
# NUL, surrogates, and Unicode's noncharacters, for which systemd rejects the whole file.
_PLANE_ENDS: Final = "".join(chr(plane << 16 | low) for plane in range(17) for low in (0xFFFE, 0xFFFF))
_NO_TEXT: Final = re.compile(f"[\0\ud800-\udfff\ufdd0-\ufdef{_PLANE_ENDS}]")


def environment_file(fields: Mapping[str, object]) -> bytes:
    """Returns one assignment for each field. A value that is no string becomes JSON.

    Raises InvalidArgument for a field that cannot be a variable. The message is for the log, so it has the
    field's position in place of its name or value.
    """
    lines = []
    for position, (name, value) in enumerate(fields.items(), 1):
        text = value if isinstance(value, str) else exact_json.dumps(value)
        if reason := _refusal(name, text):
            raise errors.InvalidArgument(f"field {position} of {len(fields)} {reason}")
        lines.append(f"{name}={shlex.quote(text)}\n")
    return "".join(lines).encode()


def _refusal(name: str, text: str) -> str:
    if not _NAME.fullmatch(name):
        return "needs a name of ASCII letters, digits and _ that starts with no digit: rename it"
    # ENV=production is common, and harmless; but an interactive shell expands the value.
    if _SHELL_NAME.fullmatch(name) or (name == "ENV" and re.search("[$`]", text)):
        return "has the name of a variable that shells set or evaluate, such as UID or PS1: rename it"
    if _NO_TEXT.search(text):
        return "contains NUL or a code point that is no Unicode character: store it in base64"
    if len(f"{name}={text}".encode()) > VARIABLE_BYTES_MAX:
        return "exceeds the 128 KiB that Linux allows for a variable: move it to a secret of its own"
    return ""
