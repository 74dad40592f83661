"""Runs `git fsck` on incoming objects. A repository's setting `fsck` selects what is checked beyond hashes
and sizes:

hashes    none
objects   what `git fsck` reports as an error: malformed commits, trees and tags, a harmful .gitmodules
strict    also what `git fsck --strict` does, such as a file called .git
"""

import re
import zlib
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core.formats import HEX_ID, format_of_name
from aspenfs.features.forge.core.objects.lookup import WHOLE_BYTES_MAX, locate
from aspenfs.features.forge.core.objects.pack_format import TYPE_NAMES
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service.git.git_process import run_with_rlimits
from aspenfs.features.forge.service.git.pack_verification import DescriptorSource, path_of
from aspenfs.features.forge.service.git.scratch import NO_GIT, ScratchRepository, scratch_in

_MISSING: Final = re.compile(rf"error in blob ({HEX_ID.decode()}): git(?:modules|attributes)Missing")
_CAUSE_CHARS_MAX: Final = 300


async def check_objects(
    repository: Repository, name: bytes, file: DescriptorSource, index: bytes, directory: Path
) -> None:
    """Runs `git fsck` on a verified pack, or on a loose object if `index` is empty.

    Raises Corrupt if git finds a fault, and NotSupported if the host has no git.
    """
    settings = repository.settings
    command = ["git", "fsck", "--no-dangling", "--no-progress"]
    if settings.fsck != "objects":
        command.append("--strict")
    async with scratch_in(directory, format_of_name(name)) as scratch:
        path = scratch.pack_path(name) if index else scratch.loose_path(name)
        path.parent.mkdir(exist_ok=True)
        path.symlink_to(path_of(file))
        if index:
            await trio.Path(path.with_suffix(".idx")).write_bytes(index)
        try:
            faults = await run_with_rlimits(command, scratch.path, file.size, [file.descriptor()])
        except FileNotFoundError:
            raise errors.NotSupported(f"{settings.name} has fsck={settings.fsck}, and {NO_GIT}") from None
        if await _add_missing(repository, scratch, faults):
            faults = await run_with_rlimits(command, scratch.path, file.size, [file.descriptor()])
    if faults:
        fault = next((line for line in faults if line.startswith(("error", "fatal"))), faults[-1])
        advice = (
            f"{settings.name} has fsck={settings.fsck}: repair the object, or see `aspen forge set --fsck`"
        )
        which = f"{'pack' if index else 'object'} {name.hex()}"
        raise errors.Corrupt(which, 0, ascii(fault[:_CAUSE_CHARS_MAX]), advice)


async def _add_missing(repository: Repository, scratch: ScratchRepository, faults: list[str]) -> bool:
    """Copies the stored .gitmodules and .gitattributes blobs that git reported missing into `scratch`.

    Returns whether it copied any. A large blob stays missing, because inflating it would block the event
    loop.
    """
    added = False
    for matched in filter(None, map(_MISSING.match, faults)):
        name = bytes.fromhex(matched[1])
        if await repository.find(name) and await (await locate(repository, name)).size() <= WHOLE_BYTES_MAX:
            kind, content = await repository.read(name)
            plain = b"%b %d\0%b" % (TYPE_NAMES[kind], len(content), content)
            data = await trio.to_thread.run_sync(zlib.compress, plain, 1)
            scratch.loose_path(name).parent.mkdir(exist_ok=True)
            await trio.Path(scratch.loose_path(name)).write_bytes(data)
            added = True
    return added
