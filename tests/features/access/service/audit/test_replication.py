"""Members copy each other's audit trails, within a bound, and searches and `verify` read those replicas."""

import json
import shutil
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.features.access.cli import audit
from aspenfs.features.access.core.audit.names import SECRETS, TRAILS
from aspenfs.features.access.core.audit.records import AuditRecord
from aspenfs.features.access.service.audit import removed_members, replica_files, replica_space
from aspenfs.features.access.service.audit.condensed import condensed_files, counted_bytes
from aspenfs.features.access.service.audit.directories import directory_of, files
from aspenfs.features.access.service.audit.pages import AuditQuery, read_page, searched_files
from aspenfs.features.access.service.audit.replica_choice import ReplicaChoice
from aspenfs.features.access.service.audit.replica_files import CopyExtent, replica_of
from aspenfs.features.access.service.audit.replication import LAST_PULL_S, TrailReplication
from aspenfs.limits import GIB, MIB
from tests.features.access.service.audit.place import Place
from tests.support.control.calling import REFUSED, Aspen

READ = AuditRecord("read", "forge/db", uid=70_001, gid=0)


class Member:
    """Real trails with small files, and a network of direct calls among `members`."""

    def __init__(self, members, node, state):
        self.members, self.node, self.handlers = members, node, {}
        self.is_holder = node == 1
        self.top = state / "audit"
        state.mkdir()
        self.aspen = Aspen(state)
        self.restart()

    def restart(self):
        self.trails = {name: Place(directory_of(self.top, name)).open() for name in TRAILS}
        self.copies = TrailReplication(self.node, self.trails, self, self.names, lambda: self.is_holder, GIB)

    def names(self):
        return {node: f"n{node}" for node in self.members}

    def handle(self, kind, handler):
        self.handlers[kind] = handler

    def connected(self):
        return self.members.keys() - {self.node}

    async def request(self, to, kind, body, *, timeout_s):
        if kind not in self.members[to].handlers:
            raise errors.NotSupported(kind)
        return await self.members[to].handlers[kind](self.node, body)

    def write(self, count, record=READ):
        for _ in range(count):
            self.trails[SECRETS].offer(record)

    def copy(self):
        trio.run(self.copies.copy_all)
        return replica_of(self.top, 2)


@pytest.fixture
def disk(monkeypatch):
    """A disk of the size `room`, which only the replicas fill."""
    disk = SimpleNamespace(room=100 * GIB)
    monkeypatch.setattr(
        shutil, "disk_usage", lambda top: SimpleNamespace(total=0, free=disk.room - size(top))
    )
    return disk


@pytest.fixture
def members(tmp_path, disk):
    members = {}
    for node in (1, 2, 3):
        members[node] = Member(members, node, tmp_path / str(node))
    return list(members.values())


def size(top):
    return sum(map(counted_bytes, top.glob("members/*/**/0*")))


def reads(replica, name="70001"):
    query = AuditQuery(name, (), name)
    page = read_page(replica, query, 2**62, 2**62, accounts=replica_files.accounts_of(replica))
    return sum(json.loads(one).get("count", 1) for one in page["records"])


def test_a_copy_is_condensed_and_keeps_each_read_under_the_name_that_its_source_knew(members, monkeypatch):
    holder, source, other = members
    monkeypatch.setattr(replica_files, "user_name", {70_001: "ann"}.get)
    for count in (3, 700, 5):
        source.write(count)
        replica = holder.copy()
    assert (reads(replica, "ann"), len(files(replica))) == (708, 2)
    assert not other.copy().exists()


def test_a_cut_line_is_no_finding_and_is_pulled_again(members):
    holder, source, _ = members
    source.write(5)
    [file] = files(holder.copy())
    file.write_bytes(file.read_bytes()[:-30])
    holder.aspen("audit verify")
    holder.restart()
    assert (reads(holder.copy()), replica_files.diverged_files(file.parent)) == (5, [])


@pytest.mark.parametrize(("before", "after"), [(5, 1), (5, 20), (200, 1)])
def test_a_rewound_source_deletes_no_record_of_the_copy_and_is_copied_further(members, before, after):
    holder, source, _ = members
    source.write(before)
    former = [one.read_bytes() for one in files(holder.copy())]
    shutil.rmtree(source.top)
    source.restart()
    source.write(after, READ._replace(path="forge/other"))
    replica = holder.copy()
    assert [one.read_bytes() for one in replica_files.diverged_files(replica)] == former
    assert reads(replica) == after
    assert "was rewound" in holder.aspen("audit verify")


def test_verify_notes_what_a_copy_lacks_and_fails_for_a_change(members, monkeypatch):
    holder, source, _ = members
    source.write(5)
    holder.copy()
    source.write(1000)
    for file in files(source.top)[:2]:
        file.unlink()
    replica = holder.copy()
    last = source.trails[SECRETS].head.link.record
    published = {SECRETS: [last + 4, b"x"]}
    monkeypatch.setattr(audit, "_heads", lambda _: {SECRETS: {}})
    monkeypatch.setattr(audit, "_copy_heads", lambda _: {"2": published})
    said = holder.aspen("audit verify")
    assert "lacks records 7 to" in said
    assert f"lacks records {last + 1} to {last + 4}" in said
    assert "keep audit/" in trio.run(holder.copies.before_removal, 2)[0]
    published[SECRETS][0] = last
    assert "was rewritten" in holder.aspen("audit verify", REFUSED)
    published.clear()
    for file in (files(replica)[0], condensed_files(replica)[0]):
        file.write_bytes(file.read_bytes().replace(b"70001", b"70002", 1))
        assert f"{file}:2: record" in holder.aspen("audit verify", REFUSED)


def test_the_bound_trims_a_present_member_before_a_removed_one(members, monkeypatch):
    monkeypatch.setattr(replica_space, "KEPT_BYTES", 0)
    holder, present, removed = members
    present.write(500)
    removed.write(700)
    holder.copy()
    counts = []
    for _ in range(4):
        bound = size(holder.top) + replica_space.STEP_BYTES - 1
        assert replica_space.make_room(holder.top, bound, {2}) == replica_space.STEP_BYTES
        counts.append([len(searched_files(replica_of(holder.top, node))) for node in (2, 3)])
    assert counts == [[3, 5], [2, 5], [1, 5], [1, 4]]


def test_a_holder_that_reaches_nobody_deletes_nothing_within_the_bound(members, monkeypatch):
    monkeypatch.setattr(replica_space, "KEPT_BYTES", 0)
    holder, source, _ = members
    source.write(5)
    replica = holder.copy()
    replica_space.make_room(holder.top, size(holder.top), set())
    assert reads(replica) == 5


def test_a_full_disk_spares_a_small_copy_of_a_removed_member(members, disk):
    holder, removed, _ = members
    removed.write(5)
    holder.copy()
    del holder.members[2]
    disk.room = size(holder.top)
    assert reads(holder.copy()) == 5


def test_copies_give_their_space_back_and_return_with_it(members, disk, monkeypatch):
    monkeypatch.setattr(replica_space, "KEPT_BYTES", 0)
    holder, present, removed = members
    present.write(5)
    removed.write(7)
    holder.copy()
    del holder.members[3]
    counts = []
    for disk.room in (replica_space.FREE_BYTES_MIN, replica_space.LAST_FREE_BYTES_MIN, 2 * GIB):
        counts.append((reads(holder.copy()), reads(replica_of(holder.top, 3))))
    assert counts == [(0, 7), (0, 0), (5, 0)]


def test_each_status_names_a_lone_holder_and_an_older_member_until_they_are_copied(members):
    first, second, older = members
    older.handlers.clear()
    for member in [first, second] * 3:
        member.copy()
    assert first.copies.notes() == second.copies.notes()
    assert "trail of n1, n3;" in first.copies.notes()[0]
    older.restart()
    second.is_holder = True
    second.copy()
    assert second.copies.notes() == []


def test_a_member_that_hangs_delays_its_removal_only_briefly(members):
    holder, source, _ = members

    async def hang(*_):
        await trio.sleep_forever()

    source.handlers["audit.pull"] = hang
    clock = MockClock(autojump_threshold=0.05)
    assert "keep audit/" in trio.run(holder.copies.before_removal, 2, clock=clock)[0]
    assert clock.current_time() == LAST_PULL_S


def test_the_removal_of_a_member_that_does_not_answer_warns_of_its_last_records(members, monkeypatch):
    holder, source, _ = members
    holder.copy()
    source.write(5)
    monkeypatch.setattr(holder, "connected", lambda: {3})
    [warning] = trio.run(holder.copies.before_removal, 2)
    assert warning.startswith("n2 does not answer")
    assert "keep audit/" in warning


def add_voter(members, node, tmp_path):
    members[node] = Member(members, node, tmp_path / str(node))
    members[node].is_holder = True
    return members[node]


def test_a_trail_outlives_all_members_that_were_there_with_it(members, tmp_path, monkeypatch):
    monkeypatch.setattr(removed_members, "PIECE_BYTES", 1000)
    first, source, _ = members
    cluster = first.members
    for count in (3, 700):
        source.write(count)
        first.copy()
    assert trio.run(first.copies.before_removal, 2) == []
    del cluster[2], cluster[3]
    add_voter(cluster, 4, tmp_path).copy()
    del cluster[1]  # it is lost, without a last pull
    last = add_voter(cluster, 5, tmp_path)
    assert trio.run(last.copies.before_removal, 4) == []
    replica = replica_of(last.top, 2)
    assert reads(replica) == 703
    assert replica_files.extents_of(replica)[SECRETS].is_final
    assert {path.stat().st_mode & 0o077 for path in [replica, *replica.rglob("*")]} == {0}
    last.aspen("audit verify")


def test_a_new_voter_takes_the_largest_copy_of_a_removed_member(members, tmp_path):
    lagging, source, current = members
    current.is_holder = True
    for holder in (lagging, current):
        source.write(5)
        holder.copy()
    del source.members[2]
    assert reads(add_voter(source.members, 4, tmp_path).copy()) == 10


@pytest.mark.parametrize("cause", ["space", "audit.read_replica", "audit.other_replicas"])
def test_a_removal_warns_while_the_member_alone_has_an_older_trail(members, tmp_path, disk, cause):
    leaving, source, _ = members
    cluster = leaving.members
    source.write(5)
    replica = leaving.copy()
    del cluster[2], cluster[3]
    new = add_voter(cluster, 4, tmp_path)
    if cause == "space":
        disk.room = replica_space.FREE_BYTES_MIN + 2 * MIB
        (replica / "0000000000000001.1.diverged").write_bytes(bytes(3 * MIB))
    else:
        del leaving.handlers[cause]
    assert "keep audit/" in trio.run(new.copies.before_removal, 1)[0]
    assert not replica_of(new.top, 2).exists()
    disk.room = 100 * GIB
    leaving.restart()
    assert reads(new.copy()) == 5


def test_the_status_of_a_voter_names_a_removed_trail_until_it_has_room_for_that(members, tmp_path, disk):
    holder, source, _ = members
    source.write(5)
    holder.copy()
    del source.members[2]
    new = add_voter(source.members, 4, tmp_path)
    disk.room = replica_space.FREE_BYTES_MIN
    new.copy()
    [note] = new.copies.notes()
    assert "removed node 2;" in note
    disk.room = 100 * GIB
    new.copy()
    assert new.copies.notes() == []


def test_a_search_joins_the_copies_of_two_holders_and_tells_an_empty_trail_from_a_missing_one():
    empty = dict.fromkeys(TRAILS, CopyExtent())
    choice = ReplicaChoice(
        {
            1: empty | {SECRETS: CopyExtent(1, 60)},
            2: empty | {SECRETS: CopyExtent(50, 90, is_final=True)},
            3: {},
        }
    )
    assert [choice.copy_below(SECRETS, before).holder for before in (100, 50)] == [2, 1]
    gaps = choice.gaps("n4", {"secrets": 90, "activity": 0, "admin": 3}, "~")
    assert gaps == ["the copies lack the last 3 admin records of n4"]
