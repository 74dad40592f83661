"""Warns of dead letters, lost messages and stuck jobs, and reports metrics by topic and group."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.job_ages import JobAges
from aspenfs.features.topics.core.model import PENDING_MAX, TopicState, dead_topic
from aspenfs.monitoring import conditions
from aspenfs.monitoring.warnings import RecentLosses, first_few, format_counts, ranked_names
from aspenfs.seams import Clock

_UNREADABLE: Final = errors.Corrupt, errors.Diverged  # a damaged topic must not hide the others
_FAILING_MS_MAX: Final = 3_600_000  # a shorter outage of a worker's database needs nobody
_RUNNING_MS_MAX: Final = 6 * 3_600_000  # so a nightly job that hangs is reported in the morning
_UNREAD_S_MAX: Final = 86_400  # so workers that run once a night raise no warning


class TopicsMonitor:
    def __init__(self, catalog: Topics, clock: Clock) -> None:
        self._catalog = catalog
        self._clock = clock
        self._recent = RecentLosses(clock)

    def warnings(self) -> list[conditions.Finding]:
        topics = self._names()
        groups = {f"{topic}/{group['group']}": group for topic in topics for group in self._groups(topic)}
        dead = {name: group["dead"] for name, group in groups.items()}
        skipped = self._recently_skipped(groups)
        findings = []
        if names := ranked_names(dead):
            topic, group = names[0].split("/")
            advice = (
                f"read them with `aspen topic dead {topic} {group}`; `aspen topic redrive {topic} {group}` "
                f"tries again, and `aspen topic delete {dead_topic(topic, group)} --yes` discards them"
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
                    f"retention removed unacknowledged messages from: {format_counts(skipped)}",
                    advice,
                    subject=conditions.HOST,
                )
            )
        findings += self._failing(groups) + self._hung(groups) + self._unread(topics, groups)
        return findings + self._blocked(groups)

    def _failing(self, groups: dict[str, dict[str, Any]]) -> list[conditions.Finding]:
        failing = {}
        for name, group in groups.items():
            if group["queue"] and group["failing"]:
                with suppress(*_UNREADABLE):
                    failed_ms = self._catalog.oldest_failure_ms(group["topic"], group["group"])
                    if failed_ms is not None and self._catalog.now_ms() - failed_ms >= _FAILING_MS_MAX:
                        failing[name] = group["failing"]
        if not failing:
            return []
        words = ranked_names(failing)[0].replace("/", " ")
        text = f"jobs have been failing for more than an hour in: {format_counts(failing)}"
        advice = (
            f"`aspen topic jobs {words} --failing --payload` shows why; they are retried until they succeed, "
            f"and `aspen topic retry {words} --all` ends their delays; `aspen topic drop {words} JOB` makes "
            "a dead letter of one"
        )
        return [conditions.QUEUE_JOB_FAILING(text, advice, subject=conditions.HOST)]

    def _hung(self, groups: dict[str, dict[str, Any]]) -> list[conditions.Finding]:
        hung_jobs = {}  # the names of the jobs, by that of their group
        for name, group in groups.items():
            if group["queue"] and group["leased"]:
                with suppress(*_UNREADABLE):
                    state, _ = self._catalog.group(group["topic"], group["group"])
                    latest_start_ms = self._catalog.now_ms() - _RUNNING_MS_MAX
                    hung_jobs[name] = [
                        state.job_name(place)
                        for place, job in state.pending.items()
                        if job.token and 0 < job.started_ms <= latest_start_ms
                    ]
        counts = {name: len(jobs) for name, jobs in hung_jobs.items()}
        names = ranked_names(counts)
        if not names:
            return []
        words = names[0].replace("/", " ")
        text = f"jobs have been running for more than six hours in: {format_counts(counts)}"
        advice = (
            f"`aspen topic jobs {words} --payload` shows them; kill a job's process on its worker's host to "
            f"have it retried, or give it up with `aspen topic drop {words} {hung_jobs[names[0]][0]}` "
            "before you kill it; `timeout` around the worker's command prevents this"
        )
        return [conditions.QUEUE_JOB_HUNG(text, advice, subject=conditions.HOST)]

    def _unread(self, topics: list[str], groups: dict[str, dict[str, Any]]) -> list[conditions.Finding]:
        names = []
        for name, group in groups.items():
            if group["queue"]:
                with suppress(*_UNREADABLE):
                    if self._ages(group).untaken_s() >= _UNREAD_S_MAX:
                        names.append(name)
        topics_with_groups = {group["topic"] for group in groups.values()}
        for name in topics:
            if name not in topics_with_groups:
                with suppress(*_UNREADABLE):
                    topic = self._catalog.topic(name)
                    if topic.is_queue and self._oldest_age_s(topic) >= _UNREAD_S_MAX:
                        names.append(name)
        if not names:
            return []
        topic_name, _, group_name = names[0].partition("/")
        advice = f"start a worker: `aspen topic consume {topic_name} --group {group_name or 'NAME'} --exec …`"
        if group_name:
            advice += f"; `aspen topic group delete {topic_name} {group_name} --force` gives the jobs up"
        text = f"no worker has taken jobs that are more than a day old in: {first_few(names)}"
        return [conditions.QUEUE_UNREAD(text, advice, subject=conditions.HOST)]

    def _ages(self, group: dict[str, Any]) -> JobAges:
        now_ms = self._catalog.now_ms()
        return JobAges(self._catalog, group["topic"], group["group"], now_ms, self._clock.time_ns())

    def _blocked(self, groups: dict[str, dict[str, Any]]) -> list[conditions.Finding]:
        names = []
        for name, group in groups.items():
            if group["waiting"]:
                with suppress(*_UNREADABLE):
                    state, spans = self._catalog.group(group["topic"], group["group"])
                    if state.is_blocked([span.end for span in spans]):
                        names.append(name)
        if not names:
            return []
        text = f"{PENDING_MAX:,} waiting or running messages hold up all later ones in: {first_few(names)}"
        advice = "free some space on the leader's disk, so that waiting messages can be set aside"
        return [conditions.TOPIC_GROUP_BLOCKED(text, advice, subject=conditions.HOST)]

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
        count, size = self._catalog.size(topic)
        yield "messages", count
        yield "bytes", size
        yield "published_total", sum(partition.end for partition in topic.partitions)
        yield "oldest_message_age_seconds", self._oldest_age_s(topic)

    def _of_group(self, group: dict[str, Any]) -> Iterator[tuple[str, float]]:
        yield "lag", group["lag"]
        yield "leased", group["leased"]
        yield "waiting", group["waiting"]
        yield "failing", group["failing"]
        yield "dead_letters", group["dead"]
        yield "skipped_total", group["skipped"]
        if group["queue"]:
            age_s = self._ages(group).oldest_s()
        else:
            state, spans = self._catalog.group(group["topic"], group["group"])
            age_s = self._age_s(zip(spans, state.committed(), strict=True))
        yield "oldest_message_age_seconds", age_s

    def _oldest_age_s(self, topic: TopicState) -> float:
        return self._age_s((span, span.first) for span in rows.spans(topic))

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

    def _groups(self, topic: str) -> Sequence[dict[str, Any]]:
        with suppress(*_UNREADABLE):
            return self._catalog.describe_groups(topic)
        return []
