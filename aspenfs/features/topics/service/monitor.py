"""Warns of dead letters and of messages lost to retention, and reports metrics by topic and group."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.catalog import TopicCatalog
from aspenfs.features.topics.core.model import dead_topic
from aspenfs.features.warnings import RecentLosses, format_counts, ranked_names
from aspenfs.host import conditions
from aspenfs.seams import Clock

_UNREADABLE: Final = errors.Corrupt, errors.Diverged  # a damaged topic must not hide the others


class TopicsMonitor:
    def __init__(self, catalog: TopicCatalog, clock: Clock) -> None:
        self._catalog = catalog
        self._clock = clock
        self._recent = RecentLosses(clock)

    def warnings(self) -> list[conditions.Finding]:
        groups = {
            f"{topic}/{group['group']}": group for topic in self._names() for group in self._groups(topic)
        }
        dead = {name: group["dead"] for name, group in groups.items()}
        skipped = self._recently_skipped(groups)
        findings = []
        if names := ranked_names(dead):
            topic, group = names[0].split("/")
            advice = (
                f"read them with `aspen topic dead {topic} {group}`; `aspen topic redrive {topic} {group}` "
                f"tries again, and `aspen topic delete {dead_topic(topic, group)} --yes` gives them up"
            )
            findings.append(
                conditions.TOPIC_DEAD_LETTERS(
                    f"groups have dead letters: {format_counts(dead)}", advice, subject=conditions.HOST
                )
            )
        if names := ranked_names(skipped):
            advice = (
                f"add consumers, or raise the limits with `aspen topic set {groups[names[0]]['topic']}`; "
                "this warning clears a day after the last loss"
            )
            findings.append(
                conditions.TOPIC_MESSAGES_SKIPPED(
                    f"retention took unacknowledged messages from: {format_counts(skipped)}",
                    advice,
                    subject=conditions.HOST,
                )
            )
        return findings

    def _recently_skipped(self, groups: dict[str, dict[str, Any]]) -> dict[str, int]:
        times_ns = {}
        for name, group in groups.items():
            if group["skipped"]:
                with suppress(*_UNREADABLE):
                    times_ns[name] = self._catalog.last_skip_ns(group["topic"], group["group"])
        return self._recent.among({name: group["skipped"] for name, group in groups.items()}, times_ns)

    def series(self) -> dict[str, float]:
        series: dict[str, float] = {}
        for topic in self._names():
            with suppress(*_UNREADABLE):
                for name, value in self._of_topic(topic):
                    series[f'topic_{name}{{topic="{topic}"}}'] = value
            for group in self._groups(topic):
                with suppress(*_UNREADABLE):
                    for name, value in self._of_group(group):
                        series[f'group_{name}{{topic="{topic}",group="{group["group"]}"}}'] = value
        return series

    def _of_topic(self, name: str) -> Iterator[tuple[str, float]]:
        topic = self._catalog.topic(name)
        yield "messages", sum(partition.end - partition.first for partition in topic.partitions)
        yield "bytes", sum(partition.size for partition in topic.partitions)
        yield "published_total", sum(partition.end for partition in topic.partitions)
        yield "oldest_message_age_seconds", self._age_s((span, span.first) for span in rows.spans(topic))

    def _of_group(self, group: dict[str, Any]) -> Iterator[tuple[str, float]]:
        yield "lag", group["lag"]
        yield "leased", group["leased"]
        yield "dead_letters", group["dead"]
        yield "skipped_total", group["skipped"]
        state, spans = self._catalog.group(group["topic"], group["group"])
        yield "oldest_message_age_seconds", self._age_s(zip(spans, state.committed(), strict=True))

    def _age_s(self, places: Iterable[tuple[rows.MessageSpan, int]]) -> float:
        """Returns the age of the oldest message at or after one of these offsets, or 0 if there is none."""
        now_ns = self._clock.time_ns()
        times = [rows.published_ns(self._catalog.store, span, at) for span, at in places if at < span.end]
        oldest_ns = min([now_ns, *(time_ns for time_ns in times if time_ns is not None)])
        return round((now_ns - oldest_ns) / 1e9, 3)

    def _names(self) -> list[str]:
        with suppress(*_UNREADABLE):
            return self._catalog.names()
        return []

    def _groups(self, topic: str) -> list[dict[str, Any]]:
        with suppress(*_UNREADABLE):
            return [self._catalog.describe_group(topic, name) for name in self._catalog.group_names(topic)]
        return []
