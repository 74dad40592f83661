"""Needles: texts that must be nowhere, and looking for them in any bytes.

Each is looked for as it is, in hexadecimal, and in both alphabets of base64 at each alignment: however many
bytes stand before it, three groups of letters are possible for what is behind.
"""

import base64
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

_BLOCK: Final = 1 << 20
_LEAST: Final = 10  # bytes of a form: shorter ones are there by chance


def forms(secret: bytes) -> set[bytes]:
    found = {secret, secret.hex().encode(), secret.hex().upper().encode()}
    for before in range(3):
        encoded = base64.b64encode(bytes(before) + secret)
        # Letters that depend on the neighbours do not count.
        whole = encoded[(before * 4 + 2) // 3 : (before + len(secret)) * 4 // 3]
        found |= {whole, whole.translate(bytes.maketrans(b"+/", b"-_"))}
    return found


class Needles:
    def __init__(self) -> None:
        self._forms: dict[bytes, str] = {}

    def add(self, name: str, secret: str | bytes) -> None:
        data = secret.encode() if isinstance(secret, str) else secret
        for form in forms(data):
            assert len(form) >= _LEAST, f"{name} is too short to be looked for"
            self._forms[form] = name

    def names_in(self, data: bytes) -> set[str]:
        return {name for form, name in self._forms.items() if form in data}

    def search(self, directory: Path) -> Mapping[str, set[str]]:
        """By file, what is in it. Of the files there are mostly blocks of zeros, which take no time."""
        found = {}
        for path in sorted(directory.rglob("*")):
            if path.is_file() and not path.is_symlink():
                names = self.names_in(b"".join(_without_zeros(path)))
                if names:
                    found[str(path.relative_to(directory))] = names
        return found


def _without_zeros(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while block := file.read(_BLOCK):
            if block.count(0) < len(block):
                yield block
