"""Further audit devices: files that get a copy of each record."""

import json
import tempfile
from pathlib import Path

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.access.core.audit.chain import ChainLink
from aspenfs.features.access.service.audit import copies
from aspenfs.features.access.service.audit.copies import copy_records
from aspenfs.features.access.service.audit.directories import files
from tests.features.access.service.audit.place import Place
from tests.support.secrets.cores import Secrets
from tests.support.trio_loop import in_trio
from tests.support.waiting import until


def device(path):
    return {"type": "file", "options": {"file_path": str(path)}}


@pytest.fixture
def logs():
    with (
        tempfile.NamedTemporaryFile(dir="/tmp", suffix=".log") as one,
        tempfile.NamedTemporaryFile(dir="/tmp", suffix=".log") as other,
    ):
        yield Path(one.name), Path(other.name)


@in_trio
async def test_a_device_gets_the_records_and_no_other_file_is_changed(tmp_path, logs):
    secrets, place, (copy, foreign) = await Secrets().init(), Place(tmp_path / "audit"), logs
    trail = secrets.core.audit = place.open()
    foreign.write_text("another program's")
    for path in (tmp_path / "a.log", copy.with_suffix(".sh"), f"/var/log/../..{copy}", "stdout"):
        with pytest.raises(errors.InvalidArgument, match="file_path"):
            await secrets("update", "sys/audit/copy", device(path))
    await secrets("update", "sys/audit/copy", device(copy))
    await secrets("update", "sys/audit/foreign", device(foreign))
    assert (await secrets("read", "sys/audit")).data.keys() == {"file/", "copy/", "foreign/"}
    hashed = (await secrets("update", "sys/audit-hash/copy", {"input": "sys/audit"})).data["hash"]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trail.run)
        nursery.start_soon(copy_records, secrets.core, trail.directory, trail.batches, trail.copy_problems)
        await until(lambda: trail.copy_problems.keys() == {"foreign"})
        copied = [json.loads(line) for line in copy.read_text().splitlines()]
        assert copied == place.records()
        assert copied[-2]["path"] == hashed
        await secrets("delete", "sys/audit/foreign")
        await until(lambda: not trail.copy_problems)
        nursery.cancel_scope.cancel()
    assert foreign.read_text() == "another program's"


@pytest.mark.parametrize("remedy", ["fix the file", "delete the device"])
def test_each_remedy_ends_the_problem_of_a_member_without_further_records(logs, remedy):
    file = logs[0]
    file.write_text("another program's")
    record = b'{"record":1}\n'

    async def main():
        secrets = await Secrets().init()
        await secrets("update", "sys/audit/copy", device(file))
        problems = {}
        sender, batches = trio.open_memory_channel(1)
        async with trio.open_nursery() as nursery, sender:
            nursery.start_soon(copy_records, secrets.core, file.parent, batches, problems)
            await sender.send(record)
            await until(lambda: problems)
            if remedy == "fix the file":
                file.write_text("")
            else:
                await secrets("delete", "sys/audit/copy")
            clock.jump(60)
            await until(lambda: not problems)

    clock = trio.testing.MockClock(rate=1)
    trio.run(main, clock=clock)
    assert (file.read_bytes() == record) == (remedy == "fix the file")


@pytest.mark.parametrize("is_own_trail", [True, False])
@in_trio
async def test_the_next_daemon_first_copies_what_the_file_has_missed(
    tmp_path, logs, monkeypatch, is_own_trail
):
    monkeypatch.setattr(copies, "_BLOCK_BYTES", 1000)
    secrets, place, file = await Secrets().init(), Place(tmp_path / "audit"), logs[0]
    secrets.core.audit = place.open()
    await secrets("update", "sys/audit/copy", device(file))
    while len(files(place.directory)) < 3:
        await secrets("read", "sys/audit")
    copied = files(place.directory)[0].read_bytes().splitlines(keepends=True)[:5]
    if not is_own_trail:
        copied[-1], _ = ChainLink(4).add('"uid":0')
    copied += [ChainLink(record).add('"trail":"admin"')[0] for record in range(50)]
    file.write_bytes(b"".join(copied))

    trail = secrets.core.audit = place.open()
    await secrets("read", "sys/audit")
    wanted = place.records()[5:] if is_own_trail else place.records()[-1:]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trail.run)
        nursery.start_soon(copy_records, secrets.core, trail.directory, trail.batches, trail.copy_problems)
        await until(lambda: wanted[-1]["chain"] in file.read_text())
        nursery.cancel_scope.cancel()
    assert [json.loads(line) for line in file.read_text().splitlines()[len(copied) :]] == wanted
