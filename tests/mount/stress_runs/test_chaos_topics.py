"""The judge of tools/stress chaos-topics finds what it is there for."""

import pytest

from tests.support.faults.chaos_topics import GROUPS, History, judge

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
    found = judge(History({A, B}, {A: None, B: None}, deliveries, dict.fromkeys(GROUPS, acks)), [stored])
    assert bool(found) == bool(finding)
    assert all(finding in line for line in found)
