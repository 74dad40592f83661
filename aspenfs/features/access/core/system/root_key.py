"""sys/root-key: replaces the root key, so that a thief's keys open nothing that is sealed afterwards.

No node remembers an attempt: the caller holds the new shares, and one commit puts them in force. So each
request can be repeated, on any unsealed member. The reasons are in docs/dev/design/secrets.md.
"""

from collections.abc import Mapping
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import JSON, SecretsResponse
from aspenfs.features.access.core.seal.cluster_unseal import ClusterUnseal
from aspenfs.features.access.core.seal.root_row import last_replacement
from aspenfs.features.access.core.seal.state import Seal
from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.features.access.core.system.rekey import shares_response, whole_share
from aspenfs.features.access.core.tokens import batch_tokens
from aspenfs.features.access.core.unsealed import TOKENS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import delete

# This key makes tokens with any policy, which would read all later secrets through the API.
_BATCH_KEY: Final = ENTRIES + bytes.fromhex(TOKENS.storage) + batch_tokens.KEY_ROW.encode()


class RootKeyHandler:
    def __init__(self, store: Store, seal: Seal, members: ClusterUnseal | None) -> None:
        self._store = store
        self._seal = seal
        self._members = members

    def status(self) -> JSON:
        """Returns what a replacement affects. `check` is that of the last one, if its shares are current."""
        config = self._seal.needed()
        last = last_replacement(self._store)
        return {
            "replaced_time": fields.show_time(last.time_ns) if last.time_ns else None,
            "check": last.check.hex() if last.root == config.root else None,
            "required": config.threshold,
            "openers": sorted(config.wraps),
            "members": sorted(self._members.names().values()) if self._members is not None else [],
            "removed_since_ca": sorted(self._members.removed_since_ca()) if self._members is not None else [],
        }

    async def shares(self, data: JSON) -> SecretsResponse:
        """Generates shares for `replace`, and stores nothing."""
        shares = fields.integer(data, "secret_shares", 5)
        threshold = fields.integer(data, "secret_threshold", min(3, shares))
        parts, check = await self._seal.keys.ask("next_shares", shares, threshold, self._seal.needed().root)
        return shares_response(parts, {"check": check.hex()})

    async def replace(self, data: JSON) -> SecretsResponse:
        """Replaces the root key, unless these shares have done so already. `sealed_members` in the response
        maps each member that this request could not give the key to the cause.
        """
        current, new = ([*map(whole_share, fields.texts(data, name))] for name in ("keys", "new_keys"))
        openers = _openers(data)
        try:
            check = bytes.fromhex(fields.text(data, "check"))
        except ValueError:
            raise errors.InvalidArgument(
                "check: does not match the value that came with the new key shares"
            ) from None
        missed: Mapping[str, str] = {}
        if check.hex() != self.status()["check"]:
            if not current:
                raise errors.InvalidArgument("missing keys: send enough of the current key shares")
            recipients, missed = await self._members.recipients() if self._members is not None else ([], {})
            await self._seal.replace_root(current, new, check, openers, recipients, [delete(_BATCH_KEY)])
        return SecretsResponse(data={**self.status(), "sealed_members": missed})


def _openers(data: JSON) -> Mapping[str, str]:
    openers = data.get("openers") or {}
    if not isinstance(openers, Mapping):
        raise fields.invalid_field("openers", openers, "an object of names and age recipients")
    for name in openers:  # each must be a path below sys/openers, or nobody could remove it
        if not isinstance(name, str) or "\0" in name or {"", ".", ".."} & set(name.split("/")):
            raise errors.InvalidArgument(f"openers: {name!r} is not a valid name")
    return {name: fields.text(openers, name) for name in openers}
