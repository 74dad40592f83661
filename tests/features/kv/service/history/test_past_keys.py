"""Whether a folder had keys at a revision, if many others have come since."""

from aspenfs.features.kv.service.history.timeline import Timeline
from aspenfs.features.kv.tree.rights import KeyRights
from aspenfs.host.local_user import MountView
from aspenfs.state_machine import levels, ranges
from aspenfs.state_machine.types import put
from tests.features.kv.service.rewinding import Keys
from tests.support.cluster.nodes import in_trio_without_leaks


@in_trio_without_leaks
async def test_a_folder_without_a_marker_is_found_behind_many_absent_keys(monkeypatch):
    keys = Keys()
    await keys.store.require_level(levels.FOLDER_HISTORY)
    monkeypatch.setattr(ranges, "ABSENT_KEYS_MAX", 2)
    rights = KeyRights(keys.tree.space, MountView())
    await keys.write(put(b"k/app/z", b""))
    first = await keys.write(put(b"d/app/", b""), put(b"d/new/", b""))
    for number in range(10):
        await keys.write(put(b"k/app/tmp%d" % number, b""), put(b"k/new/tmp%d" % number, b""))
    timeline = Timeline(keys.store, b"", first)
    await timeline.catch_up()
    assert await timeline.existed(b"d/app/", first)
    assert not await timeline.existed(b"d/new/", first)
    assert rights.may_have_been_directory(b"app/", first - 1)
