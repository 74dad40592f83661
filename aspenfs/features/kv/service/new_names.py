"""Refuses a new key whose name is probably a mistake, for the commands and the pages.

`aspen kv put secret/db password=x` is Vault's way to store a secret, and would publish the password here.
`aspen kv put kv/app/db x` would miss the key app/db, and the protection of its folder. Programs that use the
mount or an API choose their names on purpose, so they are not checked.
"""

import os
from shlex import quote

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.kv.service.rpc import param
from aspenfs.features.kv.tree.key_space import KeySpace
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import prefix_end
from aspenfs.vfs.spellings import mistaken_for


def check_name(space: KeySpace, key: bytes) -> None:
    """Raises InvalidArgument for a key below secret/, secrets/, kv/ or keys/, unless kv/ has that folder."""
    name = key.decode(errors="backslashreplace")
    meant = mistaken_for(name)
    if meant is None:
        return
    top = name[: name.index("/", 1)]
    folder = os.fsencode(f"{top}/")
    if space.is_stored(folder):
        return
    # A job may delete all keys of its folder, and write them again. Below secret/ they were probably a slip.
    if meant.tree == "kv" and space.store.first_with_history(KEYS + folder, prefix_end(KEYS + folder)):
        return
    mkdir = f"mkdir -p kv/%empty{top}" if top.startswith("/") else f"mkdir kv/{top}"
    if meant.tree == "secrets":
        problem = "keys are not encrypted, and others may read them"
        command = f"For a secret, run `aspen secrets put {quote(meant.name)} NAME=VALUE`"
    else:
        problem = f"the name of a key does not include {name.removesuffix(meant.name)}"
        command = f"For the key {meant.name}, run `aspen kv put {quote(meant.name)} VALUE`"
    raise errors.InvalidArgument(
        f"{name} was not stored: {problem}. {command}. "
        f"For a key with exactly this name, first run `{mkdir}` in the mount"
    )


async def serve_check_name(space: KeySpace, call: Call) -> None:
    """Serves `kv.check_name`."""
    await space.store.barrier()
    check_name(space, param(call.params, "key", bytes))
