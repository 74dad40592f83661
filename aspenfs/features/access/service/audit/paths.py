"""Finds the paths that audit records have for a secret, a folder or another resource."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.audit.details import granted_paths, is_share
from aspenfs.features.access.core.audit.names import OK
from aspenfs.features.access.core.audit.paths import versioned_paths
from aspenfs.features.access.core.decision import Subject, decide
from aspenfs.features.access.core.request import SecretsOperation, SecretsRequest
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.service.rights.paths import resource_at

RECORDS_PATH: Final = "sys/audit-records"  # in policies
NO_RECORD: Final = (
    "no record has this path: write it in full, as in forge/team/app, secret/app/db or keys/app/db, end a "
    "folder with /, and note that the mount's kv/ is not recorded"
)
RENAME, _ = GIVING_UP = ("forge.rename", "forge.delete")  # the acts that free a repository's name


class FormerPath(NamedTuple):
    """A path that the searched repositories have had after `since` and up to `until`: times as in records."""

    path: str
    since: str
    until: str


class SearchedPath(NamedTuple):
    """The secret, folder or repository that a search asks about, in each spelling that records may have.

    `paths` are in clear. `recorded` adds their hashes; it is empty for a folder, which matches by prefix.

    `former` has the paths that repositories had before their renames. `exists` means that the path is a
    secret, or a folder of secrets, now. `above` has the patterns of the folders above it, in clear and
    hashed: a/* and a/b/* for a/b/c. A share of one of these covers the path too.
    """

    paths: Sequence[str]
    recorded: Sequence[str]
    is_in_forge: bool = False
    former: Sequence[FormerPath] = ()
    exists: bool = False
    above: Sequence[str] = ()

    def has(self, record: Mapping[str, Any]) -> bool:
        """Whether a record with its paths in clear concerns this place, also as a grant or a rename."""
        used = [former.path for former in self.former if former.since < record["time"] <= former.until]
        places = [*self.paths, *self.recorded, *used]
        granted = granted_paths(record)
        if is_share(record) and any(path in self.above for path in granted):
            return True
        return any(self._is_at(path, places) for path in (record["path"], _new_path(record), *granted))

    def _is_at(self, path: str, places: Sequence[str]) -> bool:
        return (
            path in places if self.recorded else any(f"{path}/".startswith(f"{place}/") for place in places)
        )

    def with_former_paths(self, records: Iterable[Mapping[str, Any]]) -> SearchedPath:
        """Returns a copy whose `former` is filled from the records of `GIVING_UP`, newest first.

        If a was renamed to the searched b, then a counts up to that rename. It counts only since the previous
        rename or deletion of a, before which the path was another repository's.
        """
        former = list[FormerPath]()
        succeeded = (record for record in records if record["result"] == OK)
        for record in sorted(succeeded, key=lambda record: record["time"], reverse=True):
            old = record["path"]
            time = record["time"]
            is_ours = self._is_at(
                _new_path(record), [*self.paths, *(entry.path for entry in former if not entry.since)]
            )
            former = [
                entry._replace(since=entry.since or time) if entry.path == old else entry for entry in former
            ]
            former += [FormerPath(old, "", time)] if is_ours else []
        return self._replace(former=former)


def _new_path(record: Mapping[str, Any]) -> str:
    """Returns the path that a rename gives, or "" for another record."""
    name = record.get("details", {}).get("new_name") if record.get("act") == RENAME else None
    return f"forge/{name}".removesuffix(".git") if name else ""


def may_see(subject: Subject, path: str) -> bool:
    requests = [(SecretsOperation.LIST, RECORDS_PATH), *((operation, path) for operation in SecretsOperation)]
    return any(decide(subject, *request, data=None).is_allowed for request in requests)


async def find_path(core: AccessCore, subject: Subject | None, given: str, mountpoint: str) -> SearchedPath:
    """Returns what to search for, given a path as `aspen access` takes it.

    Raises Sealed, or AccessDenied unless `subject` may see the path.
    """
    top, _, below = (resource := resource_at(given, mountpoint)).partition("/")
    if top == "forge":  # which most records have in clear
        paths = [resource.removesuffix(".git")]
        hashes = [(await core.opened().path_hashes.load())(paths[0])] if subject else []
        recorded = () if given.endswith("/") else [*paths, *map(str, hashes)]
        return SearchedPath(paths, recorded, is_in_forge=True)
    if subject is None:
        raise core.seal.refusal()
    opened = core.opened()
    path = {"secrets": below, "kv": f"keys/{below}"}.get(top, resource)
    is_folder = path.endswith(("/", "/*")) or top == "topics"
    paths = [path := path.removesuffix("/*").rstrip("/")]
    exists = False
    if (mounted := await opened.mounts.find(path)) and mounted[0].type == "kv" and mounted[1]:
        mount, name = mounted
        has_versions = mount.options.get("version") != "1"
        paths = versioned_paths(mount.path, name) if has_versions else paths
        engine = opened.mounts.engine(mount)
        data = "data/" if has_versions else ""
        listing = "metadata/" if has_versions else ""
        with suppress(errors.NotFound):
            if not await engine.exists(data + name):
                await engine.handle(SecretsRequest(SecretsOperation.LIST, listing + name))
                is_folder = True
            exists = True
    if not any(may_see(subject, f"{api_path}/*" if is_folder else api_path) for api_path in paths):
        raise errors.AccessDenied(
            f"permission denied: no policy allows list on {RECORDS_PATH}, or anything there"
        )
    hashed = await opened.path_hashes.load()

    def with_hashes(clear: Sequence[str]) -> list[str]:
        return [*clear, *(str(hashed(text)) for text in clear)]

    above = with_hashes(_folders_above(paths[0]))
    return SearchedPath(paths, () if is_folder else with_hashes(paths), exists=exists, above=above)


def _folders_above(path: str) -> list[str]:
    """Returns a/* and a/b/* for a/b/c."""
    segments = path.split("/")
    return ["/".join([*segments[:depth], "*"]) for depth in range(1, len(segments))]
