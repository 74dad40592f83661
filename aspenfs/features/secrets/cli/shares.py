"""Parses the unseal shares in a command's input: lines with a share each, or any file that
`aspen setup`, `aspen secrets init`, `rekey` or `replace-root` has written.
"""

import re
from typing import Final

# Said with new shares, since the file with the former ones may hold that key too.
KEEP_BACKUP_KEY: Final = (
    "The backup key is unchanged, and new backups need it too: keep its file, "
    "such as the one from `aspen setup`."
)
_LABELLED: Final = re.compile(r"[# ]*share \d+: (\S+)")
_OTHER: Final = ("#", "check:", "root token:", "AGE-SECRET-KEY-")
_LAST_WORD: Final = re.compile(r"(\S+)|.*\s([A-Za-z0-9+/=]{40,})")  # as in Vault's "Unseal Key 1: …"


def shares_in(text: str) -> list[str]:
    """Returns the shares of a text. A word that stands alone counts, so that a mistyped share is refused."""
    matches = (
        _LABELLED.match(line) or (None if line.startswith(_OTHER) else _LAST_WORD.fullmatch(line))
        for line in map(str.strip, text.splitlines())
    )
    return [match[1] or match[2] for match in matches if match]
