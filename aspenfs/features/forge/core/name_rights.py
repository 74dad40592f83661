"""Keeps a repository's rights from widening when its name changes. Policies are never rewritten for that.

A rename that would lift a `deny` is refused. A name in the scope of a token denotes the first repository that
has given it up since the token was created, or else the one that has it now. So the clocks of the nodes
matter for a token that is made at the very time of a rename. The rows `GIVEN_UP` are never deleted.
"""

from collections.abc import Mapping
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.policies.denials import policy_names
from aspenfs.features.access.core.policies.policy_store import OF_ONE_TOKEN
from aspenfs.features.access.core.policies.renames import lifted_deny
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.policy import read_settings
from aspenfs.features.forge.core.scopes import CHECKS_PATH, PATH
from aspenfs.state_machine.types import Operation, prefix_end, put

_PATHS: Final = (f"{PATH}/{{}}", f"{CHECKS_PATH}/{{}}", f"events/{PATH}/{{}}", f"events/{PATH}/{{}}/*")


class NameRights:
    def __init__(self, core: AccessCore) -> None:
        self._core = core
        self._store = core.store

    async def check_renames(self, new_names: Mapping[str, str]) -> None:
        """Raises NotPermitted if a new name would escape a `deny`, and Sealed if that cannot be checked."""
        await self._store.barrier()
        if all(map(OF_ONE_TOKEN.fullmatch, policy_names(self._store))):
            return
        try:
            policies = [
                policy for policy in await self._core.policies() if not OF_ONE_TOKEN.fullmatch(policy.name)
            ]
        except errors.Sealed:
            raise errors.Sealed(
                "cannot rename on a sealed member, which cannot check the deny rules of policies: "
                "run `aspen secrets unseal`, or use another member"
            ) from None
        for old, new in new_names.items():
            for before, after in ((path.format(old), path.format(new)) for path in _PATHS):
                if name := lifted_deny(policies, before, after):
                    raise errors.NotPermitted(
                        f"the policy {name} has a deny rule for {before}, which would not apply to {after}: "
                        "have that policy changed first"
                    )

    def giving_up(self, name: str, identity: bytes) -> list[Operation]:
        """Returns the operations that record when the repository `identity` has given up `name`.

        A rename or deletion must store them. A cluster without secrets has no tokens, and needs no record.
        """
        if self._core.seal.config is None:
            return []
        start = _prefix(name)
        earlier = [key for key, _ in self._store.range(start, prefix_end(start), keys_only=True)]
        latest_ns = int.from_bytes(earlier[-1][len(start) :], "big") if earlier else 0
        return [put(start + _time(max(self._core.clock.time_ns(), latest_ns + 1)), identity)]

    def present_path(self, path: str, since_ns: int) -> str:
        """Returns the path that a token of `since_ns` means by `path` today, or "" after a deletion.

        It implements `AccessCore.present_path`.
        """
        top, _, name = path.partition("/")
        if top not in (PATH, CHECKS_PATH) or name.endswith("*"):
            return path
        start = _prefix(name)
        if not (renames := self._store.range(start + _time(since_ns), prefix_end(start), limit=1)):
            return path
        row = self._store.get(rows.SETTINGS + renames[0][1].value)
        settings = read_settings(row.value) if row else None
        return f"{top}/{settings.name}" if settings and not settings.deleted else ""


def _prefix(name: str) -> bytes:
    return rows.GIVEN_UP + name.encode() + b"\0"


def _time(time_ns: int) -> bytes:
    return time_ns.to_bytes(rows.TIME_BYTES, "big")
