"""Lists the paths of Vault's API, such as data/ and metadata/, under which audit records name one secret."""

from typing import Final

_KINDS: Final = ("data", "metadata", "subkeys", "delete", "undelete", "destroy")  # of paths of one secret


def versioned_paths(mount: str, below: str) -> list[str]:
    """Returns the API paths that a path in a mount of KV version 2 may stand for, the likeliest first."""
    of_secret = [f"{mount}/{kind}/{below}" for kind in _KINDS]
    # secret/data/db is a path of the API, but may also be the name of a secret.
    is_own = below == "config" or below.split("/")[0] in _KINDS
    return [f"{mount}/{below}", *of_secret] if is_own else of_secret
