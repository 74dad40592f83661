"""The settings of a member that belong to no feature: its files, the membership, chunks and backups."""

import re
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any

from aspenfs.backup import schedule
from aspenfs.chunks.bucket import logins
from aspenfs.chunks.bucket import settings as chunk_settings
from aspenfs.cluster.peers import settings as peer_settings
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.daemon.cluster_parts import ClusterParts
from aspenfs.daemon.config.mount import mount_settings, without_secrets
from aspenfs.daemon.options.mount_options import MountOptions
from aspenfs.daemon.status.backups import ClusterSchedules
from aspenfs.formats.text import decode_text
from aspenfs.monitoring.setting import CLUSTER, DEFAULT, Setting, settings_of


class MemberSettings:
    """Collects settings for `config_commands`. `host` and `cluster` hold the sources of these two scopes."""

    def __init__(
        self, options: MountOptions, store: NodeStore, parts: ClusterParts, schedules: ClusterSchedules
    ) -> None:
        self._options = options
        self._store = store
        self._parts = parts
        self._schedules = schedules
        self._state = Path(options.state_dir)
        self.host = self._mount, self._backup, self._logins
        self.cluster = self._members, self._recipients, self._chunks, parts.mutes.settings

    async def _mount(self) -> list[Setting]:
        """Returns the mount options. One that was not given shows the cluster's or peer.json's value."""
        chunks = chunk_settings.read(self._store)
        settings = []
        # By option: the value in effect if the option is not given, and the source of that value.
        others: dict[str, tuple[Any, str]] = {
            "acl": (self._parts.acl.is_on, CLUSTER),
            "upload": (chunks.upload, CLUSTER),
            "cache_bytes": (chunks.cache_bytes, CLUSTER),
        }
        if (peer := self._parts.peering.settings) is not None:
            file = str(self._state / peer_settings.FILE_NAME)
            others["listen"] = peer.listen, file
            others["advertise"] = peer.advertise, "detected" if peer.found else file
            settings.append(Setting("name", peer.name, file, "remove the member, and join with --name NAME"))
        for setting in await mount_settings(self._options):
            other = others.get(setting.name.removeprefix("option.")) if setting.source == DEFAULT else None
            settings.append(setting if other is None else setting._replace(value=other[0], source=other[1]))
        return settings

    async def _backup(self) -> list[Setting]:
        command = "aspen backup schedule DIR [OPTIONS]"
        file = self._state / schedule.RECIPIENTS_FILE
        settings = [Setting("backup.directory", None, DEFAULT, command)]
        if (plan := schedule.read(self._state)) is not None:
            chosen = (name for name in plan._fields if not name.startswith(("last_", "failure", "disk")))
            values = {name: getattr(plan, name) for name in chosen}
            settings = settings_of("backup", values, command, source=str(self._state / schedule.FILE_NAME))
        with suppress(FileNotFoundError):
            public_keys = re.findall(r"(?m)^\s*(age1\w+)", decode_text(file.read_bytes()))
            settings.append(Setting("backup.default_recipients", public_keys, str(file), "edit that file"))
        return settings

    async def _logins(self) -> list[Setting]:
        settings = []
        file = str(self._state / logins.FILE_NAME)
        for place in chunk_settings.read(self._store).places.values():
            url = place.address.url
            login = without_secrets(logins.find(self._state, place.address))
            command = f"aspen chunks login {shlex.quote(url)}"
            settings += settings_of(f"chunks.login.{url}", login, command, source=file)
        return settings

    async def _members(self) -> list[Setting]:
        members = self._parts.members
        is_on = self._parts.acl.is_recorded
        settings = [Setting("acl", is_on, CLUSTER if is_on else DEFAULT, "mount a member with -o acl")]
        for node, member in members.table().items():
            if self._parts.is_member(node):
                name = member.name
                role = members.role(node).replace("leader", "voter")
                change = f"aspen member {'demote' if role == 'voter' else 'promote'} {name}"
                move = f"on {name}: aspen restart -o advertise=HOST:PORT"
                settings.append(Setting(f"member.{name}.role", role, CLUSTER, change))
                settings.append(Setting(f"member.{name}.addresses", member.addresses, CLUSTER, move))
        for plan in self._schedules.active():
            values = {name: getattr(plan, name) for name in ("directory", "every", "at", "keep")}
            command = f"on {plan.member}: aspen backup schedule DIR [OPTIONS]"
            settings += settings_of(f"member.{plan.member}.backup", values, command)
        return settings

    async def _recipients(self) -> list[Setting]:
        recipients = self._schedules.recipients.current()
        command = "aspen backup schedule --encrypt-to RECIPIENT"
        return [Setting("backup.recipients", recipients, CLUSTER if recipients else DEFAULT, command)]

    async def _chunks(self) -> list[Setting]:
        current = chunk_settings.read(self._store)
        defaults = chunk_settings.ChunkSettings()
        target: dict[str, Any] = {"target": "local"}
        if (place := current.places.get(current.target)) is not None:
            address = place.address
            target = {"target": address.url, "endpoint": address.endpoint, "region": address.region}
        settings = settings_of("chunks", target, "aspen chunks move URL", defaults={"target": "local"})
        for name in ("upload", "cache_bytes"):
            value = getattr(current, name)
            source = DEFAULT if value == getattr(defaults, name) else CLUSTER
            settings.append(Setting(f"chunks.{name}", value, source, f"aspen chunks set {name}=VALUE"))
        return settings
