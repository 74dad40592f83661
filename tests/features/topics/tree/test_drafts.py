"""The bound on the files in topics/*/tmp/."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from aspenfs import errors
from aspenfs.features.topics.tree.drafts import DRAFTS_MAX, MessageDrafts, UnpublishedBudget
from tests.support.state_machine.subject import FakeClock
from tests.support.trees.subject import ROOT


def test_drafts_are_bounded_and_expire_an_hour_after_their_last_write() -> None:
    clock = FakeClock()
    drafts = MessageDrafts(UnpublishedBudget(), clock, {})
    caller: Any = SimpleNamespace(uid=0, gid=0)
    used, idle, *_ = (drafts.create(1, b"%d" % number, caller) for number in range(DRAFTS_MAX))
    for name, error in ((b"0", errors.AlreadyExists), (b"more", errors.NoSpace)):
        with pytest.raises(error):
            drafts.create(1, name, caller)
    clock.set_wall_ahead_ms(86_400_000)
    drafts.expire()
    assert len(drafts.names(1)) == DRAFTS_MAX, "a jump of the wall clock ages none"
    for _minute in range(61):
        used.truncate(1)
        clock.advance_ms(60_000)
    drafts.expire()
    assert drafts.names(1) == [b"0"]
    with pytest.raises(errors.NotFound):
        drafts.numbered(idle.serial)


def test_drafts_share_one_limit_of_bytes() -> None:
    with patch("aspenfs.features.topics.tree.drafts.UNPUBLISHED_BYTES_MAX", 10):
        drafts = MessageDrafts(UnpublishedBudget(), FakeClock(), {})
    first, second = (drafts.create(1, name, ROOT) for name in (b"a", b"b"))
    first.buffer.write(0, bytes(10))
    with pytest.raises(errors.NoSpace):
        second.buffer.write(0, b"x")
    drafts.remove(1, b"a")
    assert not second.buffer.is_whole
    second.truncate(0)
    second.buffer.write(1, bytes(9))
