"""Turns the PATH of `aspen access` into the name of one resource."""

from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.router import clean
from aspenfs.vfs.spellings import Place, place_of

_TOPS: Final = ("secrets", "kv", "forge", "topics", "exports")
_NAME_ONE: Final = "name one resource: secret/app/db, kv/KEY, forge/NAME, topics/NAME or exports/NAME"


def resource_at(path: str, mountpoint: str) -> str:
    """Returns a resource as `ResourceRights` takes it. A path of Vault's API may lack "secrets/".

    Raises InvalidArgument.
    """
    if mountpoint and f"{path}/".startswith(f"{mountpoint}/"):
        path = _of_file(place_of(path, [mountpoint]))
    place = place_of(path)
    if place and place.tree == "kv" and place.name:
        return f"kv/{place.name}"  # all its slashes belong to the key
    if path.endswith("/") and path.lstrip("/").partition("/")[0] not in _TOPS[1:]:
        path += "*"  # a folder of secrets, as `aspen secrets allow` takes it
    top, _, below = (path := clean(path)).partition("/")
    if top == "files":
        raise errors.InvalidArgument(
            "access to files/ is decided by file modes: see `namei -l`, `getfacl` and `aspen export list`; "
            "for a share that `aspen share` lists, give exports/NAME"
        )
    if not below:
        raise errors.InvalidArgument(_NAME_ONE)
    return path if top in _TOPS else f"secrets/{path}"


def _of_file(place: Place | None) -> str:
    """Returns the resource that a file below the mountpoint shows. A directory ends with a slash."""
    if place is None:
        raise errors.InvalidArgument(_NAME_ONE)
    if place.tree == "secrets" and ".d/" in place.name:
        raise errors.InvalidArgument(
            "this may be a field: name its secret as the API does, such as secret/app/db"
        )
    is_view = place.tree == "secrets" and place.name.startswith(".")
    is_folder_of_keys = place.tree == "kv" and place.is_folder
    if is_view or is_folder_of_keys:
        raise errors.InvalidArgument(_NAME_ONE)
    return f"{place.tree}/{place.name}"
