"""The table of the self-service methods, and their place on the sockets."""

from collections.abc import Mapping
from typing import Final

from aspenfs.control.command import Call, Command
from aspenfs.features.forge.pijul import methods as channel_methods
from aspenfs.features.forge.service import accounts, management
from aspenfs.features.forge.service.context import ForgeService

METHODS: Final = {**accounts.METHODS, **management.METHODS, **channel_methods.METHODS}


def with_self_service(service: ForgeService, commands: Mapping[str, Command]) -> Mapping[str, Command]:
    """Returns `commands` and these methods, open to other users. Root keeps the handlers that it has."""

    async def mountpoint(call: Call) -> object:
        return service.resources.status()["mountpoint"]

    all_commands = {**commands, "forge.mountpoint": Command(mountpoint, for_users=mountpoint)}
    for name, method in METHODS.items():
        for_root = method.handler(service, is_for_users=False)
        command = commands.get(name) or Command(for_root, slow=method.slow, audited=method.audited)
        all_commands[name] = command._replace(for_users=method.handler(service, is_for_users=True))
    return all_commands
