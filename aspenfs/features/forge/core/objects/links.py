"""Extracts the ids that a git object refers to: a commit's tree and parents, a tree's entries, a tag's
target.
"""

import re
from collections.abc import Iterable
from typing import Final

from aspenfs.features.forge.core.objects.pack_format import BLOB, TREE, GitObject, name_of

_ENTRY: Final = re.compile(rb"([0-7]+) [^\0]*\0(.{20})", re.DOTALL)
_HEADER: Final = re.compile(rb"(?:tree|parent|object) ([0-9a-fA-F]{40})\n")
_KIND = 0o170000
_SUBMODULE = 0o160000


def links_of(found: GitObject) -> list[bytes]:
    """Returns the ids that an object refers to, as far as it can be parsed.

    Submodule commits are left out, because they belong to another repository.
    """
    links = []
    at = 0
    if found.type == TREE:
        while entry := _ENTRY.match(found.content, at):
            if int(entry[1], 8) & _KIND != _SUBMODULE:
                links.append(entry[2])
            at = entry.end()
    elif found.type != BLOB:
        while header := _HEADER.match(found.content, at):
            links.append(bytes.fromhex(header[1].decode()))
            at = header.end()
    return links


def links_out_of(objects: Iterable[GitObject]) -> set[bytes]:
    """Returns the ids that these objects refer to, without the ids of the objects themselves."""
    names = set()
    links = set()
    for found in objects:
        names.add(name_of(found))
        links.update(links_of(found))
    return links - names
