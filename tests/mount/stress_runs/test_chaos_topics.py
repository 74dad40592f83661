"""The judge of tools/stress chaos-topics finds what it is there for."""

import pytest

from tests.support.faults.chaos_topics import GROUPS, QUEUE_GROUPS, History, judge, judge_queue

A, B = b"key 1", b"key 2"


@pytest.mark.parametrize(
    ("stored", "delivered", "acks", "finding"),
    [
        ([A, B], [A, A, B], [A, B], ""),
        ([A], [A], [A], "acknowledged, but lost"),
        ([A, B, B], [A, B], [], "stored twice"),
        ([B, A], [A, B], [], "stored out of order"),
        ([A, B], [B], [], "never delivered"),
        ([A, B], [B, A], [], "delivered out of order"),
        ([A, B], [A, B], [A, A], "acknowledged twice"),
    ],
)
def test_judge(stored: list[bytes], delivered: list[bytes], acks: list[bytes], finding: str) -> None:
    deliveries = {group: list(enumerate(delivered)) for group in GROUPS}
    done = {group: set(delivered) for group in GROUPS}
    history = History({A, B}, {A: None, B: None}, deliveries, dict.fromkeys(GROUPS, acks), done)
    found = judge(history, [stored])
    assert bool(found) == bool(finding)
    assert all(finding in line for line in found)


@pytest.mark.parametrize(
    ("delivered", "done", "finding"),
    [
        ([A, A, B], {A, B}, ""),
        ([A], {A}, "never delivered"),
        ([A, B], {B}, "removed before it was done"),
        ([A, B, A], {A, B}, "delivered out of order"),
    ],
)
def test_judge_of_the_queue(delivered: list[bytes], done: set[bytes], finding: str) -> None:
    history = History({A, B}, {A: None, B: None})
    for group in QUEUE_GROUPS:
        history.deliveries[group] = list(enumerate(delivered))
        history.done[group] = done
    found = judge_queue(history)
    assert bool(found) == bool(finding)
    assert all(finding in line for line in found)
