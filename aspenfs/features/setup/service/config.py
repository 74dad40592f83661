"""The choices of `aspen setup` that outlast its run, for `aspen config`."""

from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.resources import Resources
from aspenfs.features.setup.service import choices
from aspenfs.features.setup.service.requests import change_row
from aspenfs.features.setup.service.rpc import SHARED_ROW
from aspenfs.monitoring.setting import Setting, settings_of


async def host_settings(resources: Resources) -> list[Setting]:
    chosen = choices.read(resources.directory)
    file = str(resources.directory / choices.FILE_NAME)
    names = "has_unit", "unseals", "https_port", "https_names", "host_name", "certificate"
    values = {name: getattr(chosen, name) for name in names} if chosen else {}
    return settings_of("setup", values, "aspen setup OPTIONS", source=file)


async def cluster_settings(resources: Resources) -> list[Setting]:
    core = resources.part(AccessCore)
    shared = {} if core.seal.config is None else await change_row(core, SHARED_ROW, lambda same: same)
    return settings_of("setup", shared, "aspen setup OPTIONS")
