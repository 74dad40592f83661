"""The exports and the names of their clients, for `aspen config`."""

from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.client_mounts.service.member.server import ClientServer
from aspenfs.features.resources import Resources
from aspenfs.monitoring.setting import CLUSTER, Setting, settings_of


async def cluster_settings(resources: Resources, server: ClientServer) -> list[Setting]:
    if resources.part(AccessCore).seal.config is None:
        return []
    settings = []
    for client in await server.registry.clients():
        name = client["name"]
        command = f"aspen client revoke {name}"
        settings.append(Setting(f"client.{name}.export", client["export"], CLUSTER, command))
    for export in await server.registry.exports():
        values = export.described()
        command = f"aspen export create --replace {export.name} PATH... [OPTIONS]"
        if export.is_share:
            command = "aspen share PATH [OPTIONS]"
        settings += settings_of(f"export.{values.pop('name')}", values, command)
    return settings
