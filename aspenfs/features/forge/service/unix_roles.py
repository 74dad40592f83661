"""Finds the roles of Unix accounts and groups, for `features/access/core/identity/unix/unix_namesakes.py`."""

from collections.abc import Callable, Collection

from aspenfs.features.access.core.identity.former_names import OwnedName, unix_form
from aspenfs.features.access.core.identity.names import GROUP
from aspenfs.features.forge.core.ports import NO_UID, Principal
from aspenfs.features.forge.core.repositories import Forge


class RepositoryUnixRoles:
    """Implements `UnixRoles`."""

    def __init__(self, forge: Forge) -> None:
        self._forge = forge

    async def of_account(self, name: str, uids: Collection[int], groups: Collection[str]) -> list[str]:
        index = self._forge.former_names.index
        by_alias = index.group_names("", groups)  # the groups of people that have the alias unix:GROUP
        names = {name, *map(str, uids), *map(unix_form, groups)}
        names |= {f"@{group}" for group in (*groups, *by_alias)}
        ids = frozenset(index.named(GROUP, group) for group in by_alias)
        return await self._roles(Principal(NO_UID, frozenset(names), ids=ids).is_called)

    async def of_group(self, name: str) -> list[str]:
        return await self._roles(lambda entry: entry == f"@{name}" and not isinstance(entry, OwnedName))

    async def _roles(self, is_wanted: Callable[[str], bool]) -> list[str]:
        roles = []
        for settings in await self._forge.all_settings():
            for title, entry in settings.entries():
                if is_wanted(entry):
                    roles.append(f"{entry} among the {title} of {settings.name}")
        return list(dict.fromkeys(roles))
