"""Describes a token of `aspen forge token`: its policy, and the token role that assigns its holder's name."""

import hashlib
import json
import re
from collections.abc import Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.forge.core.scopes import capabilities

HOLDER: Final = re.compile(r"(?!(root|anonymous|\d+)$)[a-z0-9_][a-z0-9_.@-]{0,99}")
HOLDER_RULE: Final = (
    "must consist of lowercase letters, digits and _ . @ -, and cannot be root, anonymous or a number"
)


class NamedToken:
    """A token that is to be made. `requests` has the fields of its three writes to Vault's API, by path.

    Raises InvalidArgument for an invalid name of a holder or a repository.
    """

    def __init__(
        self, name: str, read: Sequence[str], write: Sequence[str], checks: Sequence[str], ttl: str
    ) -> None:
        if not HOLDER.fullmatch(name):
            raise errors.InvalidArgument(f"name: {HOLDER_RULE}")
        rules = capabilities(read, write if read or write or checks else ["*"], checks).items()
        self.text = "".join(
            f'path "{path}" {{ capabilities = {json.dumps(words)} }}\n' for path, words in rules
        )
        # Named by its content, so that a new token never changes what an earlier one may do.
        self.policy = f"forge-{hashlib.sha256(self.text.encode()).hexdigest()[:16]}"
        self.role = f"forge-{name}"
        self.role_fields = {"allowed_entity_aliases": [name]}
        self.fields = {"entity_alias": name, "display_name": name, "policies": [self.policy], "ttl": ttl}
        self.requests: dict[str, dict[str, Any]] = {
            f"sys/policies/acl/{self.policy}": {"policy": self.text},
            f"auth/token/roles/{self.role}": self.role_fields,
            f"auth/token/create/{self.role}": self.fields,
        }
