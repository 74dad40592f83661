"""Git's two object formats, SHA-1 and SHA-256: the lengths of their ids, their hashes, and their `config`.

No other module of the forge knows such a length. A pattern that only finds ids in git's data uses `HEX_ID`,
which fits both formats. Whatever decides that a user's text is a full id asks the repository's format, since
40 digits are an abbreviation in SHA-256. `Repository` decides when its format may change.
"""

import hashlib
import re
from typing import Final


class ObjectFormat:
    """The hash that names a repository's objects and packs (gitformat-pack(5))."""

    def __init__(self, name: str, title: str, id_bytes: int) -> None:
        self.name = name  # as git and our options spell it
        self.title = title  # for sentences
        self.id_bytes = id_bytes
        self.digits = 2 * id_bytes
        self.no_object = b"0" * self.digits  # stands for an absent ref in git's protocols
        self.empty_tree = self.hash(b"tree 0\0").hexdigest().encode()
        # The groups are the mode, the name and the id in bytes.
        self.tree_entry = re.compile(rb"([0-7]+) ([^\0]*)\0(.{%d})" % id_bytes, re.DOTALL)

    def hash(self, data: bytes = b"") -> hashlib._Hash:
        algorithm = hashlib.sha256 if self.name == "sha256" else hashlib.sha1
        return algorithm(data, usedforsecurity=False)

    def is_id(self, text: bytes) -> bool:
        """Whether `text` is a full id of this format, in hex."""
        return len(text) == self.digits and OBJECT_ID.fullmatch(text) is not None

    def in_config(self, config: bytes) -> bytes:
        """Returns a repository's `config` for this format. The given one has `CONFIG_VERSION`."""
        if self is SHA1:
            return config
        with_extensions = config.replace(CONFIG_VERSION, b"\trepositoryformatversion = 1\n")
        return with_extensions + b"[extensions]\n\tobjectformat = %b\n" % self.name.encode()


SHA1: Final = ObjectFormat("sha1", "SHA-1", 20)
SHA256: Final = ObjectFormat("sha256", "SHA-256", 32)
FORMATS: Final = {object_format.name: object_format for object_format in (SHA1, SHA256)}

CONFIG_VERSION: Final = b"\trepositoryformatversion = 0\n"

# Parts of regular expressions. They have no groups.
HEX_ID: Final = rb"(?:[0-9a-f]{64}|[0-9a-f]{40})"
HEX_ID_IN_HEADER: Final = rb"(?i:%b)" % HEX_ID  # git accepts capitals inside a commit or tag
LOOSE_NAME: Final = rb"(?:[0-9a-f]{62}|[0-9a-f]{38})"  # of a file, whose directory has the first two digits
SHORT_ID: Final = rb"[0-9a-f]{7,64}"  # or a full one

OBJECT_ID: Final = re.compile(HEX_ID)


def format_of(hex_id: bytes | str) -> ObjectFormat:
    """Returns the format of a full id in hex."""
    return SHA256 if len(hex_id) == SHA256.digits else SHA1


def format_of_name(name: bytes) -> ObjectFormat:
    """Returns the format of an object's id or a pack's name, in bytes."""
    return SHA256 if len(name) == SHA256.id_bytes else SHA1


def format_of_index(tables_bytes: int, objects: int) -> ObjectFormat:
    """Returns the format of a pack's index, which does not state it, from its size after the fan-out table.

    Each object has an id, a CRC and an offset of 4 bytes, and two checksums follow. Large offsets add up to 8
    bytes for each object, which is less than the difference between the ids.
    """
    smallest_in_sha256 = objects * (SHA256.id_bytes + 8) + 2 * SHA256.id_bytes
    return SHA256 if tables_bytes >= smallest_in_sha256 else SHA1


def is_no_object(hex_id: bytes) -> bool:
    """Whether an id in git's protocols stands for an absent ref."""
    return hex_id == format_of(hex_id).no_object


def first_push_advice(repository: str) -> str:
    """Returns what the daemon logs for a first push. A git that refuses the format sends no reason."""
    command = f"aspen forge set {repository} --object-format sha256"
    return f"if git refuses it because the source uses SHA-256, run `{command}` and push again"
