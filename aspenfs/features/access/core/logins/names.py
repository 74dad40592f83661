"""Names of policies, roles and users, and how they are listed and matched."""

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsResponse

_NAME: Final = re.compile(r"[\w.@-]{1,128}")
INTERNAL_POLICY: Final = "response-wrapping"  # of tokens that fetch one answer and nothing else


def checked(name: str, kind: str) -> str:
    """Returns `name` if it is safe in a path and in a policy template. Raises InvalidArgument otherwise."""
    if not _NAME.fullmatch(name):
        raise errors.InvalidArgument(f"{kind}: must be 1 to 128 letters, digits, '_', '-', '.' or '@'")
    return name


def policies(wanted: Iterable[str], *, default: bool) -> list[str]:
    """Normalizes policy names as Vault does: lower case, sorted, unique, and `root` replaces all others.

    With `default`, the policy of that name is added.
    """
    normalized = {name.strip().lower() for name in wanted} - {""}
    if "root" in normalized:
        return ["root"]
    return sorted(normalized | {"default"} if default else normalized)


def match(name: str, wanted: Sequence[str], patterns: Sequence[str]) -> bool:
    return name in wanted or any(fnmatchcase(name, pattern) for pattern in patterns)


def listed(found: Sequence[str]) -> SecretsResponse:
    """Returns the response to a LIST. Raises NotFound if the list is empty, as Vault does."""
    if not found:
        raise errors.NotFound
    return SecretsResponse(data={"keys": list(found)})
