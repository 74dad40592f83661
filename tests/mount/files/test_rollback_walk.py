"""Two users make random mistakes on three members for more than a week, and take them back.

The disk is 70% to 95% full, some mistakes last for minutes, and Ann also has a default client in another time
zone. Each rollback must be exact, or name what it leaves. Its undo must be exact in either case. In between,
both users try to read every version. Their rights are recorded by the kernel's answers for the live files.
"""

import hashlib
import os
import random
import re
import shlex
import shutil
import stat
from contextlib import ExitStack, closing, suppress
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import NamedTuple

import pytest

from aspenfs.limits import GIB
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.disks import loop_disk
from tests.support.mount.file_history import ShiftedClock, skip_scheduled_moments, take_moment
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
TOP = "files/team"
LAPTOP = 1000  # Ann's uid and gid on her client
TOKYO = timezone(timedelta(hours=9))
DISK_BYTES = 32 * GIB  # sparse; a twentieth of it is more than the headroom
MKFS = {"ext4": ["mkfs.ext4", "-q", "-m0", "-T", "largefile4"], "xfs": ["mkfs.xfs", "-q"]}


class Rights(NamedTuple):
    owner: int
    readers: frozenset[int]
    writers: frozenset[int]


class File(NamedTuple):
    ino: int
    place: tuple[int, str]  # the number of its directory, and its name
    ctime_ns: int
    rights: Rights


class State(NamedTuple):
    moment: str
    inodes: dict[str, Inode]
    files: dict[str, File]  # the regular ones


class Walk:
    def __init__(self, cluster: Cluster, laptop: ClientHost, clock: ShiftedClock, seed: int) -> None:
        self.laptop = laptop
        self.random = random.Random(seed)
        self.clock = clock
        self.host: Node = cluster[1]
        self.states: list[State] = []
        self.last_rights: dict[int, Rights] = {}  # by inode: now, or at its deletion
        self.files: dict[str, File] = {}  # the present ones
        self.removed: dict[
            int, tuple[int, int]
        ] = {}  # by inode: who has removed it, and its ctime before that
        self.log: list[str] = []
        self.half_count = 0  # rollbacks that were refused, since the mistake had already begun
        self.laptop_count = 0  # rollbacks that have changed something from the client
        self.exact_count = 0
        self.refused_count = 0
        self.closed_count = 0  # versions that a user could not read
        self.shared_count = 0  # versions of a colleague that a user has read

    @property
    def top(self) -> Path:
        return self.host.mountpoint / TOP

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
            "sed -i": (2, lambda: save_beside(file, data)),
            "chgrp": (1, lambda: os.chown(file, -1, uid)),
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
        self.note_rights(uid)

    def note_rights(self, actor: int) -> None:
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
        present = {info.st_ino for info in files.values()}
        self.removed |= {
            one.ino: (actor, one.ctime_ns) for one in self.files.values() if one.ino not in present
        }
        self.files = {
            str(path.relative_to(self.top)): File(
                info.st_ino,
                (path.parent.stat().st_ino, path.name),
                info.st_ctime_ns,
                self.last_rights[info.st_ino],
            )
            for path, info in files.items()
        }

    def make_slow_mistake(self, uid: int, parts: int) -> tuple[State, str]:
        """Removes a folder or overwrites a file, with a minute between two parts.

        Returns the state before that, and the name.
        """
        folder = self.top / f"slow{len(self.states)}"
        with acting_as(uid, [TEAM]):
            folder.mkdir()
            for number in range(parts):
                write(folder / str(number), self.random.randbytes(parts * 20_000), os.O_CREAT)
        self.note_rights(uid)
        good = self.record()
        self.clock.jump(600)
        kind = self.random.choice(["rm -r", ">", "dd conv=notrunc"])
        self.log.append(f"{uid} {kind} in {parts} parts: {folder}")
        for number in range(parts):
            if number:
                self.record()
            with acting_as(uid, [TEAM]):
                if kind == "rm -r":
                    (folder / str(number)).unlink()
                else:
                    flags = os.O_TRUNC if kind == ">" and not number else 0
                    write(folder / "0", self.random.randbytes(20_000), flags, offset=number * 20_000)
                if kind == "rm -r" and number == parts - 1:
                    folder.rmdir()
            self.note_rights(uid)
        return good, folder.name if kind == "rm -r" else f"{folder.name}/0"

    def record(self) -> State:
        self.clock.jump(60)
        self.states.append(State(take_moment(self.host), state_of(self.top), self.files))
        return self.states[-1]

    # --- checks ---

    def host_for(self, uid: int) -> Node:
        return self.laptop if uid == ANN and self.random.random() < 0.5 else self.host

    def run_files(self, host: Node, uid: int, *words: object):
        self.clock.jump(10)  # which ends the wait for an extra moment
        result = aspen_files(host, LAPTOP if host is self.laptop else uid, *words, "--json", code=None)
        self.log.append(f"{uid} on {host} {words}: {result}")
        self.host.catch_up()
        self.note_rights(uid)
        return result

    def roll_back(self, uid: int, target: State, *options: str) -> None:
        host = self.host_for(uid)
        time = in_tokyo(target.moment) if host is self.laptop else time_of(target.moment)
        before = state_of(self.top)
        result = self.run_files(host, uid, "rollback", host.mountpoint / TOP, "--before", time, *options)
        self.check_rollback(host, uid, result, before, target)

    def undo_slow_mistake(self, uid: int) -> None:
        """Types the command without a time, and if that is refused, the first one that it prints."""
        parts = self.random.randint(1, 4)
        good, name = self.make_slow_mistake(uid, parts)
        host = self.host_for(uid)
        before = state_of(self.top)
        result = self.run_files(host, uid, "rollback", host.mountpoint / TOP / name)
        assert result.code == (parts > 1)
        if result.code:
            assert state_of(self.top) == before
            self.half_count += 1
            advice = re.search("`aspen files ([^`]*)` goes back to before", result.err)[1]
            result = self.run_files(host, uid, *shlex.split(advice))
        assert not result.code
        self.check_rollback(host, uid, result, before, good)

    def check_rollback(self, host: Node, uid: int, result, before: dict[str, Inode], target: State) -> None:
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
        self.laptop_count += host is self.laptop and after != before
        narrowed = [Path(entry["path"]) for entry in entries if "without rights for a group" in entry["note"]]
        for name in target.inodes.keys() | after.keys() | before.keys():
            allowed = [target.inodes.get(name)]
            if host.mountpoint / TOP / name in narrowed:
                assert after[name].contents == target.inodes[name].contents, name
                assert not after[name].mode & (stat.S_IRWXG | stat.S_IRWXO & ~target.inodes[name].mode), name
                continue
            if any((host.mountpoint / TOP / name).is_relative_to(path) for path in left):
                allowed.append(before.get(name))
            found = comparable(after.get(name), uid, has_links=not left)
            assert found in [comparable(inode, uid, has_links=not left) for inode in allowed], name
        if result.json["undo"] is None:
            assert after == before
        elif self.random.random() < 0.7:
            self.run_files(host, uid, *shlex.split(result.json["undo"])[2:])
            undone = state_of(self.top)
            for name in before.keys() | undone.keys():
                assert comparable(undone.get(name), uid) == comparable(before.get(name), uid), name

    def try_to_read(self, state: State) -> None:
        on_member = self.host.mountpoint / ".snapshots" / state.moment / TOP
        on_laptop = self.laptop.mountpoint / f".snapshots/~{in_tokyo(state.moment)}" / TOP
        if not on_member.exists():
            return
        for uid, local_uid, top in (ANN, ANN, on_member), (BOB, BOB, on_member), (ANN, LAPTOP, on_laptop):
            for name, then in state.files.items():
                try:
                    with acting_as(local_uid, [TEAM]):
                        contents = (top / name).read_bytes()
                except PermissionError:
                    self.closed_count += 1
                    continue
                assert hashlib.sha256(contents).hexdigest().startswith(state.inodes[name].contents[0]), name
                if uid != then.rights.owner:
                    self.shared_count += 1
                    assert self.may_read(uid, state, name), (top, name, uid)

    def may_read(self, uid: int, state: State, name: str) -> bool:
        """The rule for a colleague's version, as the manual has it. Any of its hard links can be its name."""
        then = state.files[name]
        mode = state.inodes[name].mode
        places = {file.place for file in state.files.values() if file.ino == then.ino}
        remover, last_ctime_ns = self.removed.get(then.ino, (None, 0))
        has_name = any(now.ino == then.ino and now.place in places for now in self.files.values())
        is_fixed = remover == uid and last_ctime_ns == then.ctime_ns and not mode & 0o222
        return (
            uid in then.rights.readers & self.last_rights[then.ino].readers
            and (uid in then.rights.writers or is_fixed)
            and (has_name or remover == uid)
        )


def in_tokyo(moment: str) -> str:
    return f"{datetime.fromisoformat(moment[1:]).astimezone(TOKYO):%F %T}"


def save_beside(path: Path, data: bytes) -> None:
    temporary = path.with_name("sed-temporary")
    mode = stat.S_IMODE(path.lstat().st_mode)
    write(temporary, data, os.O_CREAT | os.O_EXCL)
    temporary.chmod(mode)
    temporary.rename(path)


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


def fill(disk: Path, share: float) -> None:
    usage = shutil.disk_usage(disk)
    with open(disk / "older-data", "wb") as file:
        os.posix_fallocate(file.fileno(), 0, usage.free - int((1 - share) * usage.total))


@pytest.mark.parametrize(
    ("seed", "kind"), cases((1, "ext4"), (2, "xfs"), long=[(3, "ext4"), (4, "xfs"), (5, "ext4"), (6, "xfs")])
)
def test_each_rollback_is_exact_or_refused_and_no_version_leaks(seed, kind, tmp_path: Path, request) -> None:
    with ExitStack() as stack:
        disk = stack.enter_context(loop_disk(MKFS[kind], DISK_BYTES))
        cluster = stack.enter_context(Cluster(3, network=Loopback(3), options="allow_other,acl"))
        for node in cluster:
            node.state = disk / f"state{node.number}"
            node.environment["ASPEN_STATE_DIR"] = str(node.state)
        options = f"allow_other,hard,uid={LAPTOP},gid={LAPTOP}"
        laptop = stack.enter_context(closing(ClientHost(4, cluster[1].network, options)))
        laptop.environment["TZ"] = "JST-9"
        walk = Walk(cluster, laptop, ShiftedClock([*cluster, laptop], tmp_path), seed)
        skip_scheduled_moments(cluster)
        open_secrets(cluster.start())
        cluster[1].sh(f"install -d -g {TEAM} -m 2775 {TOP}")
        make_export(cluster[1], "team", TOP, "--user", f"{ANN}:{TEAM}")
        laptop.attach(add_client(cluster[1], "team", "laptop"))
        share = walk.random.uniform(0.7, 0.95)
        fill(disk, share)
        request.addfinalizer(lambda: print(f"the disk is {share:.0%} full"))
        request.addfinalizer(lambda: print("\n".join(walk.log[-40:])))
        former_umask = os.umask(0o002)
        request.addfinalizer(lambda: os.umask(former_umask))
        for number in range(ROUNDS):
            cluster.extend()
            laptop.extend()
            walk.host = walk.random.choice(list(cluster))
            walk.host.catch_up()
            for _ in range(8):
                walk.act(walk.random.choice(USERS))
            if number % 2:
                walk.undo_slow_mistake(walk.random.choice(USERS))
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
        counts += walk.half_count, walk.laptop_count
        walk.log.append(f"exact, refused, closed, shared, half done, on the laptop: {counts}")
        assert all(counts)
        walk.host.aspen("check")
