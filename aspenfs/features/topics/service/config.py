"""The settings of topics and their groups for `aspen config`."""

from contextlib import suppress

import trio

from aspenfs import errors
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.model import GroupSettings, TopicSettings
from aspenfs.monitoring.setting import CLUSTER, Setting, settings_of


async def cluster_settings(topics: Topics) -> list[Setting]:
    settings = []
    for name in topics.names():
        with suppress(errors.NotFound):  # deleted meanwhile
            settings += _of_topic(topics, name)
        await trio.lowlevel.checkpoint()
    return settings


def _of_topic(topics: Topics, name: str) -> list[Setting]:
    topic = topics.topic(name)
    place = f"topic.{name}"
    command = f"aspen topic set {name} OPTIONS"
    settings = settings_of(place, topic.settings._asdict(), command, defaults=TopicSettings()._asdict())
    settings.append(
        Setting(f"{place}.partitions", len(topic.partitions), CLUSTER, "fixed by aspen topic create")
    )
    group_defaults = GroupSettings()
    if topic.is_queue:
        settings.append(Setting(f"{place}.queue", True, CLUSTER, "fixed by aspen topic create"))
        group_defaults = GroupSettings(max_deliveries=0)
    for group in topics.group_names(name):
        values = topics.group(name, group)[0].settings._asdict()
        below = f"{place}.group.{group}"
        settings.append(
            Setting(f"{below}.mode", values.pop("mode"), CLUSTER, "fixed by aspen topic group create")
        )
        command = f"aspen topic group set {name} {group} OPTIONS"
        settings += settings_of(below, values, command, defaults=group_defaults._asdict())
    return settings
