"""The flags of renameat2(2). They are apart from `tree.py` so that a pure core can import them."""

from typing import Final

RENAME_NOREPLACE: Final = 1
RENAME_EXCHANGE: Final = 2
RENAME_WHITEOUT: Final = 4
