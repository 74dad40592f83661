"""Damaged rows of a repository."""

import pytest

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.state_machine.types import put
from tests.support.forge.teams import Team
from tests.support.trio_loop import in_trio


@in_trio
async def test_wrong_values_are_reported_and_not_mended() -> None:
    team = await Team().start()
    ref = rows.REF + team.repository.id + b"refs/heads/bad"
    await team.store.txn([], [put(ref, b"no id"), put(rows.NAME + b"r", bytes(len(team.repository.id)))])
    unmendable = " ".join(text for text, mend in team.faults() if mend is None)
    assert "refs/heads/bad" in unmendable
    assert "its name has a wrong value" in unmendable


def test_a_pack_in_a_newer_format_is_refused() -> None:
    with pytest.raises(errors.NotSupported, match="newer release"):
        rows.read_storage_record(b"\xff" * 100)
