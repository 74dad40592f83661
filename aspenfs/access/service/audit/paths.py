"""Finds the paths that audit records have for a secret, a folder or another resource."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.access.core.audit.paths import versioned_paths
from aspenfs.access.core.decision import Subject, decide
from aspenfs.access.core.request import SecretsOperation, SecretsRequest
from aspenfs.access.core.router import AccessCore
from aspenfs.access.service.rights.paths import resource_at

RECORDS_PATH: Final = "sys/audit-records"  # in policies
NO_RECORD: Final = (
    "no record has this path: end a folder with /, and note that the mount's kv/ is not recorded"
)


class SearchedPath(NamedTuple):
    """`paths` are in clear. `recorded` adds their hashes; it is empty if all below them counts too."""

    paths: Sequence[str]
    recorded: Sequence[str]

    def has(self, path: str) -> bool:
        if self.recorded:
            return path in self.recorded
        return any(f"{path}/".startswith(f"{one}/") for one in self.paths)


def may_see(subject: Subject, path: str) -> bool:
    asked = [(SecretsOperation.LIST, RECORDS_PATH), *((one, path) for one in SecretsOperation)]
    return any(decide(subject, *one, data=None).is_allowed for one in asked)


async def find_path(core: AccessCore, subject: Subject | None, given: str, mountpoint: str) -> SearchedPath:
    """Takes a path as `aspen access` does. Raises Sealed, or AccessDenied unless `subject` may see it."""
    top, _, below = (resource := resource_at(given, mountpoint)).partition("/")
    if top == "forge":  # which most records have in clear
        paths = [resource.removesuffix(".git")]
        hashes = [(await core.opened().path_hashes.load())(paths[0])] if subject else []
        return SearchedPath(paths, () if given.endswith("/") else [*paths, *map(str, hashes)])
    if subject is None:
        raise core.seal.refusal()
    opened, path = core.opened(), {"secrets": below, "kv": f"keys/{below}"}.get(top, resource)
    is_folder = path.endswith(("/", "/*")) or top == "topics"
    paths = [path := path.removesuffix("/*").rstrip("/")]
    if (found := await opened.mounts.find(path)) and found[0].type == "kv" and found[1]:
        mount, name = found
        has_versions = mount.options.get("version") != "1"
        paths = versioned_paths(mount.path, name) if has_versions else paths
        engine, data, listing = (
            opened.mounts.engine(mount),
            "data/" * has_versions,
            "metadata/" * has_versions,
        )
        with suppress(errors.NotFound):
            if not await engine.exists(data + name):
                await engine.handle(SecretsRequest(SecretsOperation.LIST, listing + name))
                is_folder = True
    if not any(may_see(subject, one + "/*" * is_folder) for one in paths):
        raise errors.AccessDenied(
            f"permission denied: no policy allows list on {RECORDS_PATH}, or anything there"
        )
    hashed = await opened.path_hashes.load()
    return SearchedPath(paths, () if is_folder else [*paths, *(str(hashed(one)) for one in paths)])
