"""Formats the fields of a secret as KEY=value lines.

sh and systemd's EnvironmentFile= read every value back. Node takes the text between one pair of quotes, and
python-dotenv also resolves backslashes in it. So a value gets the first of these spellings that fits it:

    plain  'text'  "it's"     for all of them
    "it's \\"so\\""             not for Node
    'it'"'"'s $5'             only for sh and systemd, which does not read '\\'' as a shell does
"""

import re
import shlex
from collections.abc import Mapping
from typing import Final

from aspenfs.formats import exact_json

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
# What a shell may expand in double quotes. Each keeps a $ at the end, and before the listed characters.
_EXPANDED: Final = re.compile(r"""`|\$(?![\0- "%&'),./:;<>\\\]|}\x7f]|\Z)""")
# What sh, Node or python-dotenv does not take literally in double quotes.
_ESCAPE: Final = re.compile(r""""|\\([\\'$\nabfnrtv]|\Z)""")
# In a locale such as GBK, a shell may take a backslash for the second half of the character before it.
_AFTER_HALF: Final = re.compile(r"""[^\0-\x7f]["\\]""")


def environment_file(fields: Mapping[str, object]) -> bytes:
    """Returns one assignment for each field, or a comment that says why it cannot be a variable.

    A parser that misreads a value may take the following lines for a part of it, so such values come last.
    """
    comments = list[str]()
    plain = list[str]()
    awkward = list[str]()
    for name, value in fields.items():
        if reason := _refusal(name, text := variable_text(value)):
            shown = re.sub(r"[^\w.-]", "?", name, flags=re.ASCII)
            comments.append(f"# The field {shown} is left out. It {reason}.\n")
        else:
            quoted = _quoted(text)
            is_plain = text in (quoted, quoted[1:-1]) and not text.endswith("\\")
            (plain if is_plain else awkward).append(f"{name}={quoted}\n")
    return "".join([*comments, *plain, *awkward]).encode()


def variable_text(value: object) -> str:
    """Returns a field's value as that of a variable: a string as it is, and anything else as JSON."""
    return value if isinstance(value, str) else exact_json.dumps(value)


def _quoted(text: str) -> str:
    if "'" not in text or _EXPANDED.search(text):
        return shlex.quote(text)
    if not _ESCAPE.search(text):
        return f'"{text}"'
    if _AFTER_HALF.search(text):
        return shlex.quote(text)
    return '"' + re.sub(r'["\\]', r"\\\g<0>", text) + '"'


def _refusal(name: str, text: str) -> str:
    if not _NAME.fullmatch(name):
        return "needs a name of ASCII letters, digits and _ that starts with no digit: rename it"
    # ENV=production is common, and harmless; but an interactive shell expands the value.
    if _SHELL_NAME.fullmatch(name) or (name == "ENV" and re.search("[$`]", text)):
        return "has the name of a variable that shells set or evaluate, such as UID or PS1: rename it"
    if _NO_TEXT.search(text):
        return "contains NUL or a code point that is not a Unicode character: store it in base64"
    if len(f"{name}={text}".encode()) > VARIABLE_BYTES_MAX:
        return "exceeds the 128 KiB that Linux allows for a variable: move it to a secret of its own"
    return ""
