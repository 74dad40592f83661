"""The suite of `tools/bench wide` for topics and queues."""

from collections.abc import Iterator
from typing import Final

from tools.benchmarks.wide_parts.lab import Lab, Row

_JOBS_EACH: Final = 100  # in one queue, for each topic
_USE_TOPICS: Final = """
for number in range(1, {count} + 1):
    topic = client.topic(f"t{{number}}")
    topic.publish("first", "second")
    for message in topic.consume("group"):
        topic.ack(message)
        break
"""


def topics(lab: Lab, count: int) -> Iterator[Row]:
    yield Row("mkdir", f"mkdir $(seq -f topics/t%g {count})", is_needed=True)
    lab.python(_USE_TOPICS.format(count=count))
    yield Row("topic list", "aspen topic list")
    yield Row("status", "aspen status")
    yield Row("metrics", "cat cluster/metrics")
    yield lab.page("/topics")
    yield Row("five idle seconds", "sleep 5")
    lab.sh("aspen topic create jobs --queue; aspen topic group create jobs workers")
    publish = f"seq {count * _JOBS_EACH} | aspen topic publish jobs"
    yield Row("publish of 100 jobs each", publish, is_needed=True)
    yield Row("topic jobs", "aspen topic jobs jobs workers --json")
    yield Row("topic consume", "aspen topic consume jobs")
    yield Row("topic delete", "aspen topic delete jobs --yes")
