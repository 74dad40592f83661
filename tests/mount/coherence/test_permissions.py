"""A call that starts after another host's chmod has returned obeys it, although its kernel caches modes."""

import ctypes
import os
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from aspenfs.host.local_user import GROUP_OBJ, MASK, OTHER, USER, USER_OBJ
from aspenfs.vfs import acl
from tests.support.mount.clients import make_export
from tests.support.mount.fleets import Fleet, exporting_cluster
from tests.support.mount.forking.confinement import CALLERS
from tests.support.sizes import long_only
from tests.support.waiting import pause

pytestmark = pytest.mark.mount
SMALL_LOG = True
UID, ROUNDS, DENIED, LIBC = 4001, 20, "Permission denied", ctypes.CDLL(None)
WITHOUT_USER = acl.pack([(USER_OBJ, 7, 0), (USER, 0, UID), (GROUP_OBJ, 7, 0), (MASK, 7, 0), (OTHER, 7, 0)])
READER = "--inh-caps +dac_read_search --ambient-caps +dac_read_search"
# What is closed, how, and what the user then opens.
CASES = {
    "chmod": ("d/f", lambda path: path.chmod(0), "d/f", os.O_RDONLY),
    "read-only": ("d/f", lambda path: path.chmod(0o400), "d/f", os.O_WRONLY),
    "chown": ("d/f", lambda path: os.chown(path, 0, 0), "d/f", os.O_RDONLY),
    "listing": ("d", lambda path: path.chmod(0o711), "d", os.O_RDONLY),
    "create": ("d", lambda path: path.chmod(0o755), "d/new", os.O_CREAT),
    "above": ("d", lambda path: path.chmod(0o700), "d/f", os.O_RDONLY),
    "above, at the start": (".", lambda path: path.chmod(0o700), "d/f", os.O_RDONLY),
    "above, by ACL": ("d", lambda path: os.setxattr(path, acl.ACCESS, WITHOUT_USER), "d/f", os.O_RDONLY),
}


class TrustedFleet(Fleet):
    def _make_export(self):
        make_export(self.members[1], "trusted", "files", "kv", "--trust", "root")
        return "trusted"


@pytest.fixture(scope="module")
def fleet():
    with exporting_cluster(3, options="acl") as cluster, TrustedFleet(cluster, "m1 m3 c3") as fleet:
        yield fleet


def prepare(top):
    (top / "d").mkdir(parents=True)
    (top / "d").chmod(0o777)
    (top / "d/f").write_text("text")
    (top / "d/f").chmod(0o600)
    os.chown(top / "d/f", UID, 0)


def opened(start, path, flags=os.O_RDONLY):
    LIBC.setfsuid(UID)
    try:
        os.close(os.open(path, flags, dir_fd=start))
    except OSError as error:
        return error.strerror
    finally:
        LIBC.setfsuid(0)
    return "opened"


@long_only
@pytest.mark.parametrize("tree", ["files", "kv"])
@pytest.mark.parametrize(
    ("changer", "user"),
    [(1, 2), (3, 2), (1, 3), (2, 3)],
    ids=["members", "by-client", "on-client", "on-own-client"],
)
def test_an_open_right_after_a_change_of_permissions_is_denied(fleet, tree, changer, user):
    fleet.extend()
    wrong = Counter()
    for case, (closed, close, path, flags) in CASES.items():
        if "ACL" in case and (tree == "kv" or changer == 3):
            continue
        for number in range(ROUNDS):
            top = f"{tree}/{changer}-{user}-{case}-{number}"
            prepare(fleet[changer].mountpoint / top)
            start = os.open(fleet[user].mountpoint / top, os.O_PATH)
            assert opened(start, "d/f") == opened(start, "d/f") == "opened"
            close(fleet[changer].mountpoint / top / closed)
            if (result := opened(start, path, flags)) != DENIED:
                wrong[case, result] += 1
            os.close(start)
    assert not wrong


@long_only
@pytest.mark.parametrize("tree", ["files", "kv"])
@pytest.mark.parametrize(("changer", "user"), [(1, 2), (3, 2), (1, 3), (2, 3)])
def test_an_open_right_after_a_permission_was_granted_succeeds(fleet, tree, changer, user):
    fleet.extend()
    wrong = Counter()
    for case, (closed, close, path, flags) in CASES.items():
        for number in range(0 if "ACL" in case else ROUNDS):
            top = f"{tree}/granted-{changer}-{user}-{case}-{number}"
            prepare(fleet[changer].mountpoint / top)
            before = (there := fleet[changer].mountpoint / top / closed).stat()
            close(there)
            start = os.open(fleet[user].mountpoint / top, os.O_PATH)
            assert opened(start, path, flags) == DENIED
            os.chown(there, UID, 0) if case == "chown" else there.chmod(before.st_mode)
            if (result := opened(start, path, flags)) != "opened":
                wrong[case, result] += 1
            os.close(start)
    assert not wrong


@long_only
@pytest.mark.parametrize("tree", ["files", "kv"])
@pytest.mark.parametrize("user", [2, 3], ids=["member", "client"])
def test_modes_that_keep_changing_give_no_estale_and_spare_a_user_who_is_already_inside(fleet, tree, user):
    fleet.extend()
    prepare(top := fleet[1].mountpoint / tree / f"busy-{user}")
    outside, inside = (os.open(fleet[user].mountpoint / tree / top.name / one, os.O_PATH) for one in ".d")

    def change():
        for mode in (0o700, 0o755) * 200:
            top.chmod(mode)

    def results(start, path):
        seen = {opened(start, path)}
        while not changing.done():
            seen.add(opened(start, path))
        os.close(start)
        return seen

    with ThreadPoolExecutor() as pool:
        changing = pool.submit(change)
        through, below = pool.map(results, (outside, inside), ("d/f", "f"))
        changing.result()
    assert through <= {"opened", DENIED}
    assert below == {"opened"}


@long_only
@pytest.mark.parametrize("tree", ["files", "kv"])
def test_a_removal_right_after_a_change_obeys_the_sticky_bit(fleet, tree):
    fleet.extend()
    results = Counter()
    for number in range(4 * ROUNDS):
        by_chmod, renames = number & 1, number & 2
        prepare(top := fleet[1].mountpoint / tree / f"sticky-{number}")
        changes = [partial((top / "d").chmod, 0o1777), partial(os.chown, top / "d/f", 0, 0)]
        changes.pop(by_chmod)()
        start = os.open(fleet[2].mountpoint / tree / top.name / "d", os.O_PATH)
        opened(start, "f")
        changes[0]()
        LIBC.setfsuid(UID)
        try:
            if renames:
                os.rename("f", "g", src_dir_fd=start, dst_dir_fd=start)
            else:
                os.unlink("f", dir_fd=start)
        except OSError as error:
            results[error.strerror] += 1
        finally:
            LIBC.setfsuid(0)
            os.close(start)
    assert results == {"Operation not permitted": 4 * ROUNDS}


@contextmanager
def growing(host, paths):
    """Keeps extending files. Meanwhile the kernel discards each reply with their attributes."""
    with ExitStack() as stack:
        for path in paths:
            output = stack.enter_context((host.mountpoint / path).open("r+b"))
            writer = subprocess.Popen(["dd", "if=/dev/zero", "bs=16", "status=none"], stdout=output)
            stack.enter_context(writer)
            stack.callback(writer.kill)
        yield


def make_files(host, directory):
    (host.mountpoint / directory).mkdir()
    paths = [f"{directory}/{number}" for number in range(4)]
    for path in paths:
        (host.mountpoint / path).touch()
        (host.mountpoint / path).chmod(0o666)
        os.setxattr(host.mountpoint / path, "user.note", b"text")
    return paths


def as_user(function, *arguments):
    LIBC.setfsuid(UID)
    LIBC.setfsgid(UID)
    try:
        function(*arguments)
    except OSError as error:
        return error.strerror
    finally:
        LIBC.setfsuid(0)
        LIBC.setfsgid(0)
    return "done"


@pytest.mark.parametrize("delay_s", [0, 3])
def test_a_local_writer_does_not_keep_a_former_mode_in_force(fleet, delay_s):
    fleet.extend()
    results, paths = Counter(), make_files(fleet[1], f"files/written-{delay_s}")
    with growing(fleet[2], paths):
        for path in paths:
            assert opened(None, fleet[2].mountpoint / path) == "opened"
            (fleet[1].mountpoint / path).chmod(0o600)
        pause(delay_s)
        for path in paths * 5 if delay_s else ():  # for a second these calls may go by the former mode
            results[as_user(os.getxattr, fleet[2].mountpoint / path, "user.note")] += 1
        for path in paths if delay_s else ():
            results[as_user(os.setxattr, fleet[2].mountpoint / path, "user.new", b"")] += 1
            results[as_user(os.removexattr, fleet[2].mountpoint / path, "user.note")] += 1
        for path in paths * 5:
            results[opened(None, fleet[2].mountpoint / path)] += 1
        if not CALLERS:  # capabilities count only for the access and the owners that they cover
            assert run_as_user(f"{READER} head -c1", fleet[2].mountpoint / paths[0]) == "opened"
            for path, command in product(paths * 2, ("unshare -Ur head -c1", f"{READER} tee -a")):
                results[run_as_user(command, fleet[2].mountpoint / path)] += 1
    assert results.keys() == {DENIED}, results


def test_a_written_file_is_touched_and_linked_by_its_new_mode(fleet):
    fleet.extend()
    paths = make_files(fleet[1], "files/touched")
    (fleet[1].mountpoint / "files/touched").chmod(0o777)
    os.chown(fleet[1].mountpoint / paths[0], UID, UID)
    own, *others = (fleet[2].mountpoint / path for path in paths)
    is_protected = Path("/proc/sys/fs/protected_hardlinks").read_text() == "1\n"
    with growing(fleet[2], paths):
        for path in paths:
            assert opened(None, fleet[2].mountpoint / path) == "opened"
            (fleet[1].mountpoint / path).chmod(0o444)
        pause(3)  # for a second these calls may go by the former mode
        assert as_user(os.utime, own) == as_user(os.link, own, f"{own}.link") == "done"
        assert {as_user(os.utime, path) for path in others} == {DENIED}
        linked = {as_user(os.link, path, f"{path}.link") for path in others}
        assert linked == {"Operation not permitted" if is_protected else "done"}


def test_a_written_file_is_judged_by_the_owner_that_the_mount_shows():
    with (
        exporting_cluster(2, options=f"uid={UID}") as cluster,
        Fleet(cluster, f"m1 m2 c2 uid={UID}") as hosts,
    ):
        for number in 2, 3:
            hosts.extend()
            host, paths = hosts[number], make_files(hosts[1], f"files/shown-{number}")
            with growing(host, paths):
                for path in paths:
                    os.chown(hosts[1].mountpoint / path, UID + 1, 0)  # not the user of the client's export
                    (hosts[1].mountpoint / path).chmod(0o600)
                assert {opened(None, host.mountpoint / path) for path in paths} == {"opened"}, host
                host.restart()
                assert {opened(None, host.mountpoint / path) for path in paths} == {"opened"}, host
                for path in paths:
                    (hosts[1].mountpoint / path).chmod(0o266)
                assert {opened(None, host.mountpoint / path) for path in paths * 5} == {DENIED}, host
                host.restart()
                assert {opened(None, host.mountpoint / path) for path in paths * 5} == {DENIED}, host


@pytest.mark.parametrize("tree", ["files", "kv"])
def test_capabilities_change_the_attributes_of_another_users_file_as_on_a_disk(fleet, tree):
    fleet.extend()
    paths = fleet[1].mountpoint / tree / "capable", fleet[1].base / "capable"
    holders = "", "unshare -r", *(f"--inh-caps +{one} --ambient-caps +{one}" for one in ("chown", "fowner"))
    commands = "chmod 2750", "touch -d 2020-01-01", "chown 4003", "chgrp 4003"
    for holder, command in product(holders[: 2 if CALLERS == "hidden" else None], commands):
        results = []
        for path in paths:
            path.touch()
            os.chown(path, 4002, 4002)
            path.chmod(0o666)
            results.append((run_as_user(f"{holder} {command}", path), path.stat().st_mode, path.stat()[4:6]))
        assert results[0] == results[1], (holder, command)


@pytest.mark.parametrize("name", ["files/taken", "kv/taken"])
def test_a_former_owner_does_not_clear_set_id_bits_by_a_descriptor_for_reading(fleet, name):
    fleet.extend()
    (path := fleet[1].mountpoint / name).touch()
    os.chown(path, UID, UID)
    with (fleet[2].mountpoint / name).open() as file:
        os.chown(path, 0, 0)
        path.chmod(0o6755)
        fleet[2].sh("exec < kv")  # a barrier; a listing would renew the owner
        assert as_user(os.fchmod, file.fileno(), 0o755) == "Operation not permitted"


def test_a_capability_keeps_the_set_group_id_bit_at_a_new_acl(fleet):
    fleet.extend()
    (path := fleet[1].mountpoint / "files/set-group-id").touch()
    os.chown(path, UID, 4002)
    for holder, is_kept in ("--inh-caps +fsetid --ambient-caps +fsetid", CALLERS != "hidden"), ("", False):
        path.chmod(0o2755)
        assert run_as_user(f"{holder} setfacl -m u:4003:rw", path) == "opened"
        assert path.stat().st_mode & 0o7777 == (0o2775 if is_kept else 0o775)


def run_as_user(command, path):
    words = ["setpriv", "--reuid", str(UID), "--regid", str(UID), "--clear-groups", *command.split(), path]
    done = subprocess.run(words, input="", capture_output=True, text=True, check=False)
    return done.stderr.rpartition(": ")[2].strip() or "opened"
