"""Explains a person's policies: the generated ones as the shares that they hold, the others by name."""

import re
from typing import Final

from aspenfs.features.access.core.identity.names import GROUP
from aspenfs.features.access.core.mounts import MountTable
from aspenfs.features.access.core.policies.policy_store import OF_ONE_TOKEN
from aspenfs.features.access.core.policies.rules import CAPABILITIES
from aspenfs.features.access.core.request import JSON
from aspenfs.features.access.core.router import AccessCore

_OF_IDENTITY: Final = re.compile(r"grant-(?P<holder>[0-9a-f-]{36}|approle:.+)")  # see `grant_name`
_OF_UNIX: Final = ("user-", "group-")  # begin the name of a share's rule in auth/unix, and of its policy


async def explained(core: AccessCore, shown: JSON) -> JSON:
    """Takes the result of `access.show`. Returns the written `policies`, and the `shares`.

    A share has the `name` of a secret or folder, whether it `writes`, and `through` whom the person has it.
    """
    opened = core.opened()
    held = {name for credential in shown["credentials"] for name in credential["policies"]} - {"default"}
    of_unix = {rule.name for rule in await opened.users.all() if rule.name.startswith(_OF_UNIX)}
    written = []
    shares: list[JSON] = []
    for policy in sorted(held):
        if generated := _OF_IDENTITY.fullmatch(policy):
            group = await opened.identities.get(GROUP, generated["holder"])
            shares += await _shares_in(core, policy, group.listed_name if group else "")
        elif policy in of_unix:
            shares += await _shares_in(core, policy, "their Unix account")
        elif not OF_ONE_TOKEN.fullmatch(policy):  # that token is among the credentials
            written.append(policy)
    return {"policies": written, "shares": sorted(shares, key=lambda share: share["name"])}


async def _shares_in(core: AccessCore, policy: str, through: str) -> list[JSON]:
    opened = core.opened()
    folders = await core.shared_folders()
    writes: dict[str, bool] = {}  # by the name of a secret or folder, which has several rules
    for rule in await opened.policies.rules_of(policy):
        if rule.allows & CAPABILITIES["read"]:
            name = folders.get(rule.path) or await _name_at(opened.mounts, rule.path)
            writes[name] = writes.get(name, False) or bool(rule.allows & CAPABILITIES["update"])
    return [{"name": name, "writes": writes[name], "through": through} for name in writes]


async def _name_at(mounts: MountTable, path: str) -> str:
    """Returns secret/app/ for the path secret/data/app/* of a policy, and for its path below metadata/."""
    if located := await mounts.find(path):
        mount, below = located
        part, _, name = below.partition("/")
        is_versioned = mount.type == "kv" and mount.options.get("version") != "1"
        if is_versioned and part in ("data", "metadata", "undelete"):
            path = f"{mount.path}/{name}"
    return path.removesuffix("*") if path.endswith("/*") else path
