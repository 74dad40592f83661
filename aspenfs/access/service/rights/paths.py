"""Turns the PATH of `aspen access` into the name of one resource."""

from typing import Final

from aspenfs import errors
from aspenfs.access.core.router import clean
from aspenfs.vfs.values.paths import key_of

_TOPS: Final = ("secrets", "kv", "forge", "topics", "exports")
_NAME_ONE: Final = "name one resource: secret/app/db, kv/KEY, forge/NAME, topics/NAME or exports/NAME"


def resource_at(path: str, mountpoint: str) -> str:
    """Returns a resource as `ResourceRights` takes it. A path of Vault's API may lack "secrets/".

    Raises InvalidArgument.
    """
    if mountpoint and f"{path}/".startswith(f"{mountpoint}/"):
        path = _of_file(path[len(mountpoint) + 1 :])
    for prefix in ("kv/", "keys/", "secrets/keys/"):
        if path.startswith(prefix) and path != prefix:
            return f"kv/{path.removeprefix(prefix)}"  # all its slashes belong to the key
    if path.endswith("/") and path.lstrip("/").partition("/")[0] not in _TOPS[1:]:
        path += "*"  # a folder of secrets, as `aspen secrets allow` takes it
    top, _, below = (path := clean(path)).partition("/")
    if top == "files":
        raise errors.InvalidArgument(
            "modes decide in files/: see `namei -l`, `getfacl` and `aspen export list`"
        )
    if not below:
        raise errors.InvalidArgument(_NAME_ONE)
    return path if top in _TOPS else f"secrets/{path}"


def _of_file(path: str) -> str:
    """Returns the resource that a file below the mountpoint shows. A directory ends with a slash."""
    match path.split("/"):
        case ["kv", *names] | ["secrets", "keys", *names]:
            if names and names[-1] and (key := key_of([name.encode() for name in names])):
                return f"kv/{key.decode()}"
        case ["topics", name, *_]:
            return f"topics/{name}"
        case ["forge" | "files", *_]:
            return path.partition(".git/")[0]
        case ["secrets", *_] if ".d/" in path:
            raise errors.InvalidArgument(
                "this may be a field: name its secret as the API does, such as secret/app/db"
            )
        case ["secrets", engine, *_] if not engine.startswith("."):
            return path
    raise errors.InvalidArgument(_NAME_ONE)
