"""Refuses a path of `aspen secrets allow` that is written like a secret, but names a folder or a field.

It asks the engines directly, so that a grant is one request with one audit record.
"""

from collections.abc import Sequence
from contextlib import suppress

from aspenfs import errors
from aspenfs.features.access.core.decision import Subject
from aspenfs.features.access.core.mounts import MountTable
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.target import RequestTarget


async def check_is_secret(mounts: MountTable, subject: Subject, path: str) -> None:
    """Raises InvalidArgument for a folder without its slash, and for a field's file, which no rule can name.

    It sees only the folders that `subject` may list.
    """

    async def names(folder: str) -> Sequence[str]:
        if (mounted := await mounts.find(folder)) is None:
            return ()
        mount, below = mounted
        if mount.type == "kv" and mount.options.get("version") != "1":
            below = f"metadata/{below}".rstrip("/")
        listed = f"{mount.path}/{below}".rstrip("/")
        operation = SecretsOperation.LIST
        with suppress(errors.NotFound, errors.AccessDenied, errors.InvalidArgument, errors.NotSupported):
            target = RequestTarget(mounts, (mount, below), listed, operation)
            target.decide(subject, operation, {}).require()
            return list(((await target.handle(operation, {}, subject.identity)).data or {}).get("keys", ()))
        return ()

    async def exists(secret: str) -> bool:
        folder, _, name = secret.rpartition("/")
        return name in await names(folder)

    path = path.lstrip("/")
    looks_like_secret = not path.endswith(("/", "*"))
    # A path without any slash is a whole engine. Any other is a folder if it lists names and is no secret.
    if looks_like_secret and ("/" not in path or (await names(path) and not await exists(path))):
        raise errors.InvalidArgument(f"{path} is a folder, so nothing was changed: write {path}/")
    secret = path.rpartition(".d/")[0]
    if secret and not path.startswith("keys/") and await exists(secret) and not await names(f"{secret}.d"):
        raise errors.InvalidArgument(
            f"{secret}.d/ shows the fields of {secret}, and a grant covers a whole secret, so nothing was "
            f"changed: allow {secret}, or keep that field in a secret of its own"
        )
