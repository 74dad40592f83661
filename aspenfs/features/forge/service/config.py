"""The settings of repositories, of their mirrors and of this host's SSH access, for `aspen config`."""

from contextlib import suppress

import trio

from aspenfs import errors
from aspenfs.features.forge.core.policy import ROLES
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.service.rpc import describe_repository
from aspenfs.monitoring.setting import DEFAULT, Setting, settings_of


async def host_settings(service: ForgeService) -> list[Setting]:
    ssh = service.host.ssh
    command = "aspen forge sshd ACCOUNT [OPTIONS]"
    if ssh.settings is None:
        return [Setting("sshd.uid", None, DEFAULT, command)]
    return settings_of("sshd", ssh.settings._asdict(), command, source=str(ssh.file))


async def cluster_settings(service: ForgeService) -> list[Setting]:
    settings = []
    for name in await service.forge.all_names(""):
        with suppress(errors.NotFound):  # deleted or renamed meanwhile
            settings += _of_repository(service, name)
        await trio.lowlevel.checkpoint()
    return settings


def _of_repository(service: ForgeService, name: str) -> list[Setting]:
    description = describe_repository(service, service.forge.find(name))
    settings = []
    for command, fields in {
        "fixed by aspen forge create": ("kind",),
        f"aspen forge set {name} OPTIONS": ("description", "branch", "fsck", "keep_unreachable_s"),
        f"aspen forge policy {name} FILE": (*ROLES, "rules"),
    }.items():
        settings += settings_of(f"forge.{name}", {field: description[field] for field in fields}, command)
    if mirror := description["mirror"]:  # an address with credentials is never stored
        values = {field: mirror[field] for field in ("address", "host", "every_s", "push", "prune")}
        settings += settings_of(f"forge.{name}.mirror", values, f"aspen forge mirror {name} URL [OPTIONS]")
    return settings
