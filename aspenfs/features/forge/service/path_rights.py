"""Gives mkdir(2) and rename(2) in forge/ the rights that `aspen forge` gives to the same user."""

import os

from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.forge.core import scopes
from aspenfs.vfs.tree import Caller


async def permit_caller(core: AccessCore, caller: Caller, operation: SecretsOperation, name: str) -> None:
    """Implements `folders.Permit`, by the rule of `management.py`."""
    path = f"{scopes.PATH}/{name}"

    def allows(authorizer: Authorizer) -> bool:
        if path.endswith("/") and authorizer.may_create_below(path.removesuffix("/")):
            return True  # by a rule for longer paths; one such as forge/* matches the folder itself
        return authorizer.may_sudo(operation, path)

    if caller.uid not in (0, os.geteuid()):  # these have the control socket, also while secrets are sealed
        credentials = CallerCredentials(uid=caller.uid, gid=caller.gid, pid=caller.pid)
        await core.permit(credentials, operation, path, allows)
