"""Finds the key shares in the input of a command or of secrets/sys/unseal.

The input has a share on each line, or is what `aspen setup`, `aspen secrets init`, `rekey` or `replace-root`
has printed or written, also with --json. The node decodes a share and checks it (`whole_share`).
"""

import re
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

SHARES_BYTES_MAX: Final = 64 * 1024  # `init --json` prints half of that for 255 shares, on one line
_JSON_LINES_MAX: Final = 1024  # jq spreads those over 520 lines
_SENTENCE_CAPITALS_MAX: Final = 3  # a share in base64 has about 18, and so few once in a million

_LABELLED: Final = re.compile(r"[# ]*share \d+: ?(\S+)")
_OTHER: Final = ("#", "check:", "root token:", "AGE-SECRET-KEY-")
_LAST_WORD: Final = re.compile(r".*[\s:]([A-Za-z0-9+/=]{40,})")  # as in Vault's "Unseal Key 1: …"
_WHOLE_SHARE: Final = re.compile(r"""["']*((?P<hexadecimal>[0-9A-Fa-f]{64,66})|[A-Za-z0-9+/=]{44})["']*""")
_JSON_START: Final = re.compile(r'\{\s*("|$)')
_JSON_LIST: Final = re.compile(r'"keys_base64"\s*:\s*\[([^]]*)\]')


def shares_in(text: str) -> list[str]:
    """Returns the shares of a whole text."""
    return list(shares_in_stream([text]))


def shares_in_stream(pieces: Iterable[str]) -> Iterator[str]:
    """Yields the shares in pieces of whole lines. It reads a piece only when it needs it."""
    lines = (line.strip() for piece in pieces for line in _ascii(piece).splitlines())
    for line in lines:
        if _JSON_START.match(line):
            yield from _shares_in_json(line, lines)
        elif share := _share_in_line(line):
            yield share


def _ascii(piece: str) -> str:
    """Drops what no share contains, such as curly quotes or a no-break space."""
    return piece.encode("ascii", "ignore").decode()


def _shares_in_json(first_line: str, further_lines: Iterator[str]) -> list[str]:
    """Reads a JSON object to its end, and returns the shares that it lists."""
    text = first_line
    unread_lines = islice(further_lines, _JSON_LINES_MAX)
    while "}" not in text and (line := next(unread_lines, None)) is not None:
        text += line
    listed = _JSON_LIST.search(text)
    return re.findall(r'"([^"]+)"', listed[1]) if listed else []


def _share_in_line(line: str) -> str | None:
    if labelled := _LABELLED.match(line):
        return labelled[1]
    if line.startswith(_OTHER):
        return None
    words = line.split()
    if len(words) == 1:
        return line  # any word that stands alone counts, so that a mistyped share is refused
    # A share may be typed in groups, as from paper. A sentence can have 44 letters too, but few capitals.
    is_sentence = sum(map(str.isupper, line)) <= _SENTENCE_CAPITALS_MAX
    grouped = _WHOLE_SHARE.fullmatch("".join(words))
    if grouped and (grouped["hexadecimal"] or not is_sentence):
        return grouped[1]
    last_word = _LAST_WORD.fullmatch(line)
    return last_word[1] if last_word else None
