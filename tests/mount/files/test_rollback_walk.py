"""Two users make random mistakes on three members for more than a week, and take them back.

Each rollback must be exact, or name what it leaves. Its undo must be exact in either case. In between, both
users try to read every version. Their rights are recorded by the kernel's answers for the live files.
"""

import os
import random
import shlex
import shutil
import stat
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.file_history import ShiftedClock, take_moment
from tests.support.mount.file_undo import ANN, BOB, TEAM, Inode, aspen_files, state_of, time_of
from tests.support.mount.users import acting_as
from tests.support.sizes import cases
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = [pytest.mark.mount, pytest.mark.timeout(600)]
ROUNDS = 16
ROUND_S = 14 * 3600  # so the first states expire
WEEK_S = 7 * 86_400
USERS = ANN, BOB
NAMES = "abcdefg"


class Rights(NamedTuple):
    owner: int
    readers: frozenset[int]
    writers: frozenset[int]


class State(NamedTuple):
    moment: str
    inodes: dict[str, Inode]
    files: dict[str, tuple[int, Rights]]  # the number and rights of each regular file


class Walk:
    def __init__(self, cluster: Cluster, clock: ShiftedClock, seed: int) -> None:
        self.random = random.Random(seed)
        self.clock = clock
        self.host: Node = cluster[1]
        self.states: list[State] = []
        self.last_rights: dict[int, Rights] = {}  # by inode: now, or at its deletion
        self.log: list[str] = []
        self.exact_count = 0
        self.refused_count = 0
        self.closed_count = 0  # versions that a user could not read
        self.shared_count = 0  # versions of a colleague that a user has read

    @property
    def top(self) -> Path:
        return self.host.mountpoint / "files/team"

    # --- work and mistakes ---

    def act(self, uid: int) -> None:
        paths = sorted(self.top.rglob("*"))
        directories = [self.top, *(path for path in paths if stat.S_ISDIR(path.lstat().st_mode))]
        files = [path for path in paths if stat.S_ISREG(path.lstat().st_mode)]
        choice = self.random.choice
        new = choice(directories) / choice(NAMES)
        file = choice(files or [new])
        path = choice(paths or [new])
        data = self.random.randbytes(choice([0, 5, 5, 300, 40_000]))
        file_mode = choice([0o600, 0o644, 0o660, 0o664, 0o666, 0o444, 0o775])
        acl = f"u:{choice(USERS)}:{choice(['-', 'r', 'rw'])}"
        directory = choice(directories[1:] or [new])
        directory_mode = choice([0o2700, 0o2755, 0o2775, 0o2775, 0o3775])
        actions = {
            "create": (6, lambda: write(new, data, os.O_CREAT | os.O_EXCL)),
            "overwrite": (4, lambda: write(file, data, os.O_TRUNC)),
            "write beyond a hole": (1, lambda: write(file, data, 0, offset=3 << 20)),
            "save by rename": (2, lambda: (write(new, data, os.O_CREAT | os.O_EXCL), new.rename(file))),
            "mkdir": (3, lambda: new.mkdir()),
            "symlink": (1, lambda: new.symlink_to("nowhere")),
            "link": (1, lambda: os.link(file, new)),
            "mv": (3, lambda: path.rename(new)),
            "rm": (2, lambda: file.unlink()),
            "rm -r": (1, lambda: shutil.rmtree(directory)),
            "chmod": (3, lambda: file.chmod(file_mode)),
            "chmod a directory": (1, lambda: directory.chmod(directory_mode)),
            "setfattr": (1, lambda: os.setxattr(file, "user.tag", data[:5])),
        }
        (name,) = self.random.choices([*actions, "setfacl"], [*(weight for weight, _ in actions.values()), 1])
        self.log.append(f"{uid} {name}: new {new}, file {file}, path {path}, directory {directory}")
        if name != "setfacl":
            with acting_as(uid, [TEAM]), suppress(OSError):
                actions[name][1]()
        elif files:
            self.host.run("setfacl", "-m", acl, str(file))
        self.note_rights()

    def note_rights(self) -> dict[str, tuple[int, Rights]]:
        infos = {path: path.lstat() for path in self.top.rglob("*")}
        files = {path: info for path, info in infos.items() if stat.S_ISREG(info.st_mode)}
        allowed = set()
        for uid in USERS:
            with acting_as(uid, [TEAM]):
                for path, info in files.items():
                    for right in os.R_OK, os.W_OK:
                        if os.access(path, right, effective_ids=True):
                            allowed.add((info.st_ino, uid, right))
        for info in files.values():
            readers = frozenset(uid for uid in USERS if (info.st_ino, uid, os.R_OK) in allowed)
            writers = frozenset(uid for uid in USERS if (info.st_ino, uid, os.W_OK) in allowed)
            self.last_rights[info.st_ino] = Rights(info.st_uid, readers, writers)
        return {
            str(path.relative_to(self.top)): (info.st_ino, self.last_rights[info.st_ino])
            for path, info in files.items()
        }

    def record(self) -> State:
        self.clock.jump(60)
        self.states.append(State(take_moment(self.host), state_of(self.top), self.note_rights()))
        return self.states[-1]

    # --- checks ---

    def run_files(self, uid: int, *words: object):
        self.clock.jump(10)  # which ends the wait for an extra moment
        result = aspen_files(self.host, uid, *words, "--json", code=None)
        self.log.append(f"{uid} {words}: {result}")
        self.note_rights()
        return result

    def roll_back(self, uid: int, target: State, *options: str) -> None:
        before = state_of(self.top)
        result = self.run_files(uid, "rollback", self.top, "--before", time_of(target.moment), *options)
        after = state_of(self.top)
        if "reaches back only to" in result.err:
            assert int(time_of(target.moment)) < self.clock.now_s() - WEEK_S
            assert after == before
            return
        entries = result.json["entries"]
        assert result.code == any(entry["action"] == "skipped" for entry in entries)
        left = [Path(entry["path"]) for entry in entries if entry["action"] in ("skipped", "kept")]
        self.exact_count += bool(entries) and not left
        self.refused_count += result.code
        for name in target.inodes.keys() | after.keys() | before.keys():
            allowed = [target.inodes.get(name)]
            if any((self.top / name).is_relative_to(path) for path in left):
                allowed.append(before.get(name))
            found = comparable(after.get(name), uid, has_links=not left)
            assert found in [comparable(inode, uid, has_links=not left) for inode in allowed], name
        if result.json["undo"] is None:
            assert after == before
        elif self.random.random() < 0.7:
            self.run_files(uid, *shlex.split(result.json["undo"])[2:])
            undone = state_of(self.top)
            for name in before.keys() | undone.keys():
                assert comparable(undone.get(name), uid) == comparable(before.get(name), uid), name

    def try_to_read(self, state: State) -> None:
        top = self.host.mountpoint / ".snapshots" / state.moment / "files/team"
        if not top.exists():
            return
        for uid in USERS:
            for name, (ino, then) in state.files.items():
                try:
                    with acting_as(uid, [TEAM]):
                        (top / name).read_bytes()
                except PermissionError:
                    self.closed_count += 1
                    continue
                if uid != then.owner:
                    self.shared_count += 1
                    assert uid in then.readers & then.writers & self.last_rights[ino].readers, (
                        top,
                        name,
                        uid,
                    )


def write(path: Path, data: bytes, flags: int, offset: int = 0) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | flags, 0o664)
    try:
        os.pwrite(descriptor, data, offset)
    finally:
        os.close(descriptor)


def comparable(inode: Inode | None, uid: int, *, has_links: bool = True) -> Inode | None:
    """Only its owner can set a file's time. The links of a file may include a name that was left."""
    if inode is None:
        return None
    return inode._replace(
        mtime_ns=inode.mtime_ns if inode.uid == uid else 0, names=inode.names if has_links else ()
    )


@pytest.mark.parametrize("seed", cases(1, long=[2, 3, 4, 5, 6]))
def test_each_rollback_is_exact_or_refused_and_no_version_leaks(seed: int, tmp_path: Path, request) -> None:
    with Cluster(3, network=Loopback(3), options="allow_other,acl") as cluster:
        walk = Walk(cluster, ShiftedClock(cluster, tmp_path), seed)
        cluster.start()[1].sh(f"install -d -g {TEAM} -m 2775 files/team")
        request.addfinalizer(lambda: print("\n".join(walk.log[-40:])))
        former_umask = os.umask(0o002)
        request.addfinalizer(lambda: os.umask(former_umask))
        for number in range(ROUNDS):
            cluster.extend()
            walk.host = walk.random.choice(list(cluster))
            walk.host.catch_up()
            for _ in range(8):
                walk.act(walk.random.choice(USERS))
            good = walk.record()
            culprit = walk.random.choice(USERS)
            for _ in range(walk.random.randint(2, 6)):
                walk.act(culprit)
            walk.clock.jump(ROUND_S)
            if number == ROUNDS // 3:
                walk.host.restart()
            if number == 2 * ROUNDS // 3:
                leader = cluster.wait_leader()
                leader.aspen("leader", "transfer")
                cluster.wait_leader(but=leader)
            walk.roll_back(culprit, good, "--delete")
            options = walk.random.choice([[], ["--delete"]])
            walk.roll_back(walk.random.choice(USERS), walk.random.choice(walk.states), *options)
            for state in good, walk.random.choice(walk.states):
                walk.try_to_read(state)
        walk.roll_back(ANN, walk.states[0])
        assert "reaches back only to" in walk.log[-1]
        counts = walk.exact_count, walk.refused_count, walk.closed_count, walk.shared_count
        walk.log.append(f"exact, refused, closed, shared: {counts}")
        assert all(counts)
        walk.host.aspen("check")
