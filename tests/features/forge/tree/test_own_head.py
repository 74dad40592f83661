"""An own HEAD whose branch is missing, after more changes than the reflog keeps."""

from types import SimpleNamespace

import pytest

from aspenfs.features.forge.core import rows
from aspenfs.features.forge.service.git.saved_indexes import SavedIndexes
from aspenfs.features.forge.tree.bare.own_head import OwnHeads
from aspenfs.state_machine.types import delete_range, prefix_end
from tests.support.forge.teams import in_team

TOPIC = "refs/heads/topic"
ON_TOPIC = b"ref: refs/heads/topic"
CALLER = SimpleNamespace(uid=1001, pid=1)
RESETTING = SimpleNamespace(
    runs=lambda *_: True, git_command=lambda _: b"reset", names_work_tree=lambda _: True
)


@pytest.mark.parametrize("is_in_mount", [True, False])
@pytest.mark.parametrize("is_orphan", [True, False])
@in_team
async def test_a_deleted_branch_is_no_new_one_without_its_reflog_entry(
    team, tmp_path, is_in_mount, is_orphan
):
    identity = team.repository.id
    host = SimpleNamespace(indexes=SavedIndexes(tmp_path), callers=RESETTING)
    await host.indexes.set_in_mount(identity, CALLER.uid, is_in_mount)
    heads = OwnHeads(team.forge, identity, host)
    last = await team.commit(team.first)
    if not is_orphan:
        await team.push(TOPIC, last)
    assert await heads.try_set(CALLER, ON_TOPIC)
    await team.push("refs/heads/other", last)
    assert await heads.read(CALLER) == ON_TOPIC

    await team.push(TOPIC, last)
    await team.push(TOPIC, "")
    assert await heads.read(CALLER) == last.encode()

    await team.store.txn([], [delete_range(rows.REFLOG, prefix_end(rows.REFLOG))])
    assert await heads.read(CALLER) == b"f" * 40
