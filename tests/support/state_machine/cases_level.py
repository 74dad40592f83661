"""Conformance: the feature level, on a store that is alone."""

import pytest

from aspenfs import errors
from aspenfs.state_machine import levels
from tests.support.state_machine.subject import Subject, Suite, case


class LevelCases(Suite):
    @case
    async def test_a_new_store_has_the_first_level(self, subject: Subject) -> None:
        assert subject.store.level == levels.FIRST

    @case
    async def test_a_level_is_in_force_when_it_was_required_and_stays(self, subject: Subject) -> None:
        store = subject.store
        told: list[int] = []
        store.level_changed.append(lambda: told.append(store.level))
        await store.require_level(levels.LOWEST_SERVED)
        await store.require_level(levels.LOWEST_SERVED)
        await store.require_level(levels.FIRST)
        assert (store.level, told) == (levels.LOWEST_SERVED, [levels.LOWEST_SERVED])

    @case
    async def test_a_level_that_this_release_does_not_know_is_refused(self, subject: Subject) -> None:
        with pytest.raises(errors.AspenError, match=f"feature level {levels.KNOWN + 1}"):
            await subject.store.require_level(levels.KNOWN + 1)
        assert subject.store.level == levels.FIRST
