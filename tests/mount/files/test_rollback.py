"""`aspen files rollback` and `aspen files history`, run by ordinary users on a member and on a client."""

import fcntl
import json
import os
import re
import shlex
import signal
import sqlite3
import struct
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path

import pytest

from aspenfs.features.files.cli.undo.moments import time_text
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.file_history import (
    ShiftedClock,
    skip_scheduled_moments,
    start_without_scheduled_moments,
    take_moment,
)
from tests.support.mount.file_undo import (
    ANN,
    BOB,
    ROOT,
    TEAM,
    Result,
    aspen_files,
    files_command,
    sh_as,
    state_of,
    time_of,
)
from tests.support.mount.mounting import BIN
from tests.support.mount.terminal import on_terminal
from tests.support.mount.users import aspen_as
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount
_NUMBERS = count()


@pytest.fixture(scope="module")
def member() -> Iterator[Node]:
    with Cluster(1, network=Loopback(1), options="allow_other,acl") as cluster:
        open_secrets(start_without_scheduled_moments(cluster))
        cluster[1].sh(f"install -d -g {TEAM} -m 2775 files/team")
        yield cluster[1]


@pytest.fixture(scope="module")
def client(member: Node) -> Iterator[ClientHost]:
    """It mounts the team's directory, as one would with NFS."""
    make_export(member, "team", "files/team", "--trust", "users")
    with closing(ClientHost(1, member.network, "allow_other")) as host:
        yield host.attach(add_client(member, "team", "desk"), "--subtree", "/files/team")


class Folder:
    """A new directory of the team. Scripts and commands run on `host`, and `state` is root's view."""

    def __init__(self, member: Node, host: Node) -> None:
        name = f"f{next(_NUMBERS)}"
        self.member = member
        self.host = host
        self.truth = member.mountpoint / "files/team" / name
        self.path = self.truth if host is member else host.mountpoint / name
        member.extend()
        host.extend()
        member.sh(f"install -d -g {TEAM} -m 2775 {self.truth}")

    def sh(self, uid: int, script: str) -> str:
        return sh_as(self.host, uid, self.path, script)

    def now(self) -> str:
        return time_of(take_moment(self.member))

    def state(self, name: str = "."):
        return state_of(self.truth / name)

    def rollback(self, uid: int, name: str, *words: str, code: int = 0) -> Result:
        self.now()  # so that it need not wait for its turn
        return aspen_files(self.host, uid, "rollback", self.path / name, *words, code=code)

    def undo(self, uid: int, result: Result) -> None:
        self.now()
        aspen_files(self.host, uid, *result.undo)


@pytest.fixture
def folder(member: Node) -> Folder:
    return Folder(member, member)


@pytest.fixture(params=["member", "client"])
def anywhere(request, member: Node) -> Folder:
    return Folder(member, request.getfixturevalue(request.param))


_PROJECT = """
mkdir -p p/doc p/fixed; cd p
echo report > doc/report; echo plan > doc/plan; echo run > run.sh; chmod 750 run.sh; ln run.sh go.sh
ln -s doc/report latest; mkfifo pipe; echo key > .env; chmod 600 .env; echo x > fixed/x; chmod 555 fixed
setfattr -n user.tag -v red doc/report; setfacl -m u:39:r doc/plan; setfacl -d -m u:39:rx doc
truncate -s 5M image; echo data | dd of=image bs=1M seek=2 conv=notrunc status=none
echo odd > $'-\\xff\\n'
"""
_MISTAKES = {
    "rm": "rm p/doc/report p/go.sh",
    "rm-r": "chmod u+w p/fixed; rm -r p",
    "redirect": "echo oops > p/doc/report; echo oops > p/run.sh; echo y > p/fixed/x",
    "same-size-and-time": "cp -p p/doc/plan t; echo nalp > p/doc/plan; touch -r t p/doc/plan",
    "mv": "mv p/doc/plan p/doc/report",
    "mv-folder": "mkdir p/attic; mv p/doc p/attic/papers; mv p/latest p/newest",
    "rsync": "mkdir -p o/doc o/fixed; echo old > o/doc/report; echo s > o/stale; rsync -a --delete o/ p/",
    "chmod": "chmod -R 777 p",
    "sed": "sed -i s/a/X/g p/doc/plan p/go.sh p/latest",
    "attributes": "setfattr -x user.tag p/doc/report; setfacl -Rb p; setfattr -n user.new -v 1 p/.env",
    "holes": "cp -p --sparse=never p/image t; mv t p/image",
    "types": "cd p; rm -r doc latest .env; echo f > doc; mkdir -p latest/x; ln -s / .env",
    "links": "cd p; ln -f doc/plan doc/report; cp -p run.sh t; mv t go.sh",
}


def test_a_user_takes_each_mistake_back_exactly_and_can_undo_that(anywhere: Folder) -> None:
    anywhere.sh(ANN, "".join(f"(mkdir {name}; cd {name}; {_PROJECT})\n" for name in _MISTAKES))
    good = anywhere.now()
    before = {name: anywhere.state(f"{name}/p") for name in _MISTAKES}
    anywhere.sh(ANN, "".join(f"(cd {name}; {script})\n" for name, script in _MISTAKES.items()))
    for name in _MISTAKES:
        path = f"{name}/p"
        wrong = anywhere.state(path)
        assert wrong != before[name], name
        result = anywhere.rollback(ANN, path, "--before", good, "--delete")
        assert anywhere.state(path) == before[name], (name, result)
        anywhere.undo(ANN, result)
        assert anywhere.state(path) == wrong, (name, result)


def test_a_dry_run_names_what_the_rollback_does_and_newer_names_stay_without_delete(folder: Folder) -> None:
    folder.sh(ANN, "echo 1 > a; echo 1 > b")
    good = folder.now()
    folder.sh(ANN, "echo 2 > a; rm b; mkdir new; touch new/c")
    wrong = folder.state()
    planned = folder.rollback(ANN, ".", "--before", good, "--dry-run", "--json").json
    assert (folder.state(), planned["undo"]) == (wrong, None)
    done = folder.rollback(ANN, ".", "--before", good, "--json").json
    assert done["entries"] == planned["entries"]
    actions = {Path(entry["path"]).name: entry["action"] for entry in done["entries"]}
    assert actions == {"a": "restored", "b": "restored", "new": "kept"}
    assert folder.sh(ANN, "cat a b; ls new") == "1\n1\nc\n"
    assert "to undo" not in folder.rollback(ANN, ".", "--before", good).err


def test_without_a_time_a_file_gets_its_previous_version_and_a_folder_its_last(anywhere: Folder) -> None:
    for text in "one", "two":
        anywhere.sh(ANN, f"mkdir -p a/b; echo {text} | tee f a/b/g")
        anywhere.now()
    anywhere.sh(ANN, "echo three > f; rm -r a")
    anywhere.rollback(ANN, "f")
    assert anywhere.sh(ANN, "cat f") == "two\n"
    anywhere.rollback(ANN, "f")
    assert anywhere.sh(ANN, "cat f") == "three\n"
    result = anywhere.rollback(ANN, "a/b")
    assert anywhere.sh(ANN, "cat a/b/g") == "two\n"
    assert "needs --before" in anywhere.rollback(ANN, "a", code=2).err
    anywhere.undo(ANN, result)
    assert anywhere.sh(ANN, "ls") == "f\n"
    assert "no earlier version" in anywhere.rollback(ANN, "typo", code=1).err


_OLD = "seq -w 10000 19999"
_NEW = "(seq -w 10000 12999; seq -w 23000 29999)"  # it begins with the same 18,000 bytes
_IN_PLACE = "dd of=f bs=20000 iflag=fullblock conv=notrunc status=none"
# Each has the steps of a mistake in p or f, between which the history records.
_SLOW_MISTAKES = {
    "rm-r": ("p", ["rm p/1", "echo work >> p/3", "rm p/2", "rm -r p"]),
    "redirect": ("f", [": > f", f"{_NEW} | head -c 30000 > f", f"{_NEW} > f"]),
    "short-redirect": ("f", ["echo one > f", "echo two >> f"]),
    "removed-first": ("f", ["rm f", "echo one > f", "echo two >> f"]),
    "in-place": ("f", [f"{_NEW} | {_IN_PLACE} count={count}" for count in (1, 2, 3)]),
    "size-first": ("f", [": > f; truncate -s 60000 f", *(f"{_NEW} | {_IN_PLACE} count={n}" for n in (1, 3))]),
}
# Here the last step alone is the mistake.
_QUICK_MISTAKES = {
    "renamed-before": ("p", ["mv p/1 p/4", "rm -r p"]),
    "appends": ("f", ["echo one >> f", "echo two >> f"]),
    "saves": ("f", ["sed -i s/10001/x/ f", "sed -i s/19000/y/ f"]),
    "saved-and-closed": ("f", ["echo saved > f", "chmod 600 f"]),
}


def test_a_state_in_the_middle_of_a_mistake_is_refused_and_both_printed_commands_work(folder: Folder) -> None:
    mistakes = _SLOW_MISTAKES | _QUICK_MISTAKES
    folder.sh(
        ANN, "".join(f"(mkdir -p {one}/p; cd {one}; {_OLD} > f; touch p/{{1,2,3}})\n" for one in mistakes)
    )
    first_states = {one: folder.state(f"{one}/{name}") for one, (name, _) in mistakes.items()}
    last_states = {}
    for steps_left in 4, 3, 2, 1:
        folder.now()
        last_states = {one: folder.state(f"{one}/{name}") for one, (name, _) in mistakes.items()}
        due = {one: steps[-steps_left] for one, (_, steps) in mistakes.items() if len(steps) >= steps_left}
        folder.sh(ANN, "".join(f"(cd {one}; {step})\n" for one, step in due.items()))
    for one, (name, _) in mistakes.items():
        path = f"{one}/{name}"
        if one in _QUICK_MISTAKES:
            folder.rollback(ANN, path)
            assert folder.state(path) == last_states[one], one
            continue
        wrong = folder.state(path)
        refusal = folder.rollback(ANN, path, code=1).err
        assert folder.state(path) == wrong, one
        before_it, last = (shlex.split(words) for words in re.findall("`aspen files ([^`]*)`", refusal))
        for words, state in (last, last_states[one]), (before_it, first_states[one]):
            folder.now()
            aspen_files(folder.host, ANN, *words)
            assert folder.state(path) == state, one


def test_an_overwrite_is_refused_however_long_its_program_was_silent(tmp_path: Path) -> None:
    with Cluster(1, network=Loopback(1), options="allow_other") as cluster:
        clock = ShiftedClock(cluster, tmp_path)
        skip_scheduled_moments(cluster)
        folder = Folder(cluster.start()[1], cluster[1])
        folder.sh(ANN, "seq 1000 | tee emptied begun edited")
        good = folder.now()
        folder.sh(ANN, ": > emptied; echo header > begun; sed -i /500/d edited")
        for script in "touch other", "echo late | tee -a emptied begun edited":
            folder.now()
            clock.jump(3600)
            folder.sh(ANN, script)
        for name in "emptied", "begun":
            refusal = folder.rollback(ANN, name, code=1).err
            before_it = re.search("`aspen files rollback --before '([^']*)'", refusal)[1]
            assert before_it == time_text(int(good))
        folder.rollback(ANN, "edited")
        assert folder.sh(ANN, "wc -l < edited") == "999\n"


def test_a_second_rollback_undoes_that_of_a_truncation(folder: Folder) -> None:
    folder.sh(ANN, "echo work > f")
    folder.now()
    folder.sh(ANN, ": > f")
    for expected in "work\n", "":
        folder.rollback(ANN, "f")
        assert folder.sh(ANN, "cat f") == expected


def test_the_history_lists_versions_and_also_names_that_came_and_went(anywhere: Folder) -> None:
    times = []
    scripts = "echo 1 > f", "mkdir d; echo 1 > d/brief", "echo 22 > f", "rm -r d", "chmod 600 f"
    for script in scripts:
        times.append(anywhere.now())
        anywhere.sh(ANN, script)

    def history(uid: int, name: str, *words: str):
        return aspen_files(anywhere.host, uid, "history", anywhere.path / name, "--json", *words).json

    turns = history(ANN, ".", "--limit", "5")["changes"]
    assert [[(one["action"], Path(one["path"]).name) for one in turn["entries"]] for turn in turns] == [
        [("modified", "f")],
        [("removed", "d"), ("removed", "brief")],
        [("modified", "f")],
        [("added", "d"), ("added", "brief")],
        [("added", "f")],
    ]
    versions = history(ANN, "f")["versions"]
    assert [(one["state"], one["size"]) for one in versions] == [
        ("current", 3),
        ("replaced", 3),
        ("replaced", 2),
    ]
    assert anywhere.sh(ANN, f"cat {versions[2]['path']}") == "1\n"
    assert [one["contents"] for one in history(BOB, "f")["versions"][1:]] == ["closed", "closed"]
    (brief,) = history(ANN, "d/brief")["versions"]
    anywhere.rollback(ANN, "d/brief", "--before", brief["before"])
    assert anywhere.sh(ANN, "cat d/brief") == "1\n"
    table = aspen_files(anywhere.host, ANN, "history", anywhere.path, "--limit", "3")
    assert table.out.splitlines()[3].endswith("  -d/")
    assert "--limit 0" in table.err


def test_the_history_does_not_call_the_names_in_a_closed_directory_removed(folder: Folder) -> None:
    folder.sh(ANN, "mkdir -p p/d; echo 1 | tee p/d/f gone")
    for script in "chmod 644 p; rm gone", "chmod 755 p", "chmod 300 p":
        folder.now()
        folder.sh(ANN, script)
    lines = aspen_files(folder.host, ANN, "history", folder.path, "--limit", "3").out.splitlines()
    assert [line.split("  ", 1)[1] for line in lines[1:]] == ["M p/", "M p/", "-gone  M p/"]


def test_refusals_lead_to_the_path_or_the_spelling_that_works(folder: Folder) -> None:
    folder.sh(ANN, "mkdir d; echo 1 | tee d/f real; chmod 600 real; ln -s real link")
    folder.now()
    folder.sh(ANN, "echo 2 > link; mv d e; echo 2 > e/f")
    assert f"`aspen files history {folder.path}/real`" in folder.rollback(ANN, "link", code=1).err
    assert "give its former path" in folder.rollback(ANN, "e/f", code=1).err
    assert "replaced, unreadable" in aspen_files(folder.host, BOB, "history", folder.path / "real").out
    unquoted = "--before", "2027-01-04", "13:33:58"
    for words in (folder.path, *unquoted), (*unquoted, folder.path):
        assert "in quotes" in aspen_files(folder.host, ANN, "rollback", *words, code=2).err
    assert "one PATH" in folder.rollback(ANN, "real", "link", code=2).err


def test_a_colleagues_file_keeps_its_owner_unless_forced(anywhere: Folder) -> None:
    anywhere.sh(ANN, "echo old | tee shared removed private edited; chmod 644 private; mkdir d; echo 1 > d/f")
    good = anywhere.now()
    before = anywhere.state()
    anywhere.sh(BOB, "echo oops > shared; rm -f removed private; sed -i s/o/O/ edited; mv d e")
    anywhere.sh(ANN, "echo work > newer")
    result = anywhere.rollback(BOB, ".", "--before", good, "--delete", "--json", code=1).json
    notes = {Path(one["path"]).name: one["note"] for one in result["entries"] if one["action"] == "skipped"}
    assert notes.keys() == {"removed", "private", "edited", "newer"}
    assert "--force" in notes["removed"]
    assert "may not read" in notes["private"]
    after = anywhere.state()
    assert after["shared"]._replace(mtime_ns=0) == before["shared"]._replace(mtime_ns=0)
    assert after["d/f"] == before["d/f"]
    assert (
        "you could not restore afterwards" in anywhere.rollback(ANN, "edited", "--before", good, code=1).err
    )
    forced = anywhere.rollback(BOB, ".", "--before", good, "--delete", "--force", code=1)
    assert "removed: it is yours now" in forced.out
    assert anywhere.state()["removed"] == before["removed"]._replace(uid=BOB)
    assert anywhere.sh(BOB, "ls; cat edited").split() == ["d", "edited", "newer", "removed", "shared", "old"]


def test_the_advice_after_a_colleagues_sed_leads_to_a_command_that_works(folder: Folder) -> None:
    folder.sh(ANN, "echo old | tee shared unshared; chmod 644 unshared")
    good = folder.now()
    before = folder.state()
    folder.sh(BOB, "sed -i s/o/O/ shared unshared")
    assert "to run this with --force" in folder.rollback(BOB, "shared", code=1).err
    refusal = folder.rollback(ANN, "shared", code=1).err
    assert "add --force" in refusal
    assert "ask " not in refusal
    folder.rollback(ANN, "shared", "--force")
    # Ann could not bring Bob's copy of this file back, so only root can help.
    for user in BOB, ANN:
        assert folder.rollback(user, "unshared", "--before", good, code=1).err.endswith(": ask root\n")
    folder.rollback(ROOT, "unshared")
    assert folder.state() == before


def test_only_root_is_named_for_taking_a_chown_back(folder: Folder) -> None:
    folder.sh(ANN, "mkdir d")
    good = folder.now()
    folder.sh(ROOT, f"chown {BOB} d")
    for user in ANN, BOB:
        assert ": ask root" in folder.rollback(user, "d", "--before", good, code=1).err


def test_a_path_below_ones_closed_directory_leads_to_that_directory(folder: Folder) -> None:
    folder.sh(ANN, "mkdir -p p/q; echo 1 > p/q/f")
    good = folder.now()
    folder.sh(ANN, "chmod 644 p")
    for words in ["history"], ["rollback"], ["rollback", "--before", good]:
        refusal = aspen_files(folder.host, ANN, *words, folder.path / "p/q/f", code=1).err
        assert f"`aspen files rollback {folder.path}/p --before TIME`" in refusal
    assert "rollback" not in aspen_files(folder.host, BOB, "history", folder.path / "p/q/f", code=1).err


def test_a_rollback_of_the_deleted_working_directory_says_to_enter_it_again(folder: Folder) -> None:
    folder.sh(ANN, "mkdir p; echo 1 > p/f")
    good = folder.now()
    rollback = shlex.join(files_command(ANN, "rollback", ".", "--before", good))
    said = folder.host.sh(f"cd {folder.path}/p; rm -r ../p; {rollback} 2>&1")
    assert f"`cd {folder.path}/p`" in said
    assert "`cd " not in folder.host.sh(f"cd {folder.path}/p; {rollback} 2>&1")


def test_root_restores_owners_and_set_id_bits_and_a_forced_copy_loses_those(folder: Folder) -> None:
    folder.sh(ANN, "mkdir d; echo 1 > d/tool; chmod 4777 d/tool; ln -s tool d/link")
    folder.sh(ROOT, "setfattr -n trusted.note -v 1 d/tool; mknod d/null c 1 3")
    os.setxattr(folder.truth / "d/tool", "security.capability", struct.pack("<5I", 2 << 24, 1 << 13, 0, 0, 0))
    good = folder.now()
    before = folder.state()
    for mistake in "rm -r d", f"chown -Rh {BOB}:{BOB} d":
        folder.sh(ROOT, mistake)
        folder.rollback(ROOT, "d", "--before", good)
        assert folder.state() == before
    good = folder.now()
    folder.sh(BOB, "rm d/tool")
    folder.rollback(BOB, "d/tool", "--before", good, "--force")
    assert folder.sh(BOB, "stat -c '%a %u' d/tool") == f"777 {BOB}\n"


def test_a_client_without_trust_rolls_back_as_the_exports_user(member: Node) -> None:
    folder = Folder(member, member)
    folder.sh(ANN, "mkdir p p2; echo old | tee p/anns p2/f")
    folder.sh(BOB, "echo old > p/bobs")
    exported = f"files/team/{folder.path.name}/p"
    make_export(member, "plain", exported, "--user", f"{ANN}:{TEAM}")
    good = folder.now()
    before = folder.state()
    folder.sh(BOB, "rm p/anns; echo new | tee p/bobs p/newer")
    with closing(ClientHost(2, member.network)) as host:
        folder.host = host.attach(add_client(member, "plain", "ci"))
        folder.path = host.mountpoint / exported
        errors = folder.rollback(ROOT, "..", "--before", good, "--delete", code=1).err
        # A path that the export has gained since is hidden at that time, and must not count as newer.
        make_export(member, "plain", exported, f"{exported}2", "--user", f"{ANN}:{TEAM}", "--replace")
        assert wait_for(Path(f"{folder.path}2").exists, DEADLINE_S)
        for name in "..", "../p2":
            assert "does not show" in folder.rollback(ROOT, name, "--before", good, "--delete", code=1).err
    assert [line.split()[2] for line in errors.splitlines() if "skipped" in line] == [f"{folder.path}/newer:"]
    after = folder.state()
    assert after["p/anns"] == before["p/anns"]
    assert after["p/bobs"]._replace(mtime_ns=0) == before["p/bobs"]._replace(mtime_ns=0)


LAPTOP = 1000  # the only user of a default client


@contextmanager
def _on_laptop(folder: Folder, options: str) -> Iterator[None]:
    """Exports a folder as Ann's, without the team's group, and lets its commands run on a client."""
    name = folder.truth.name
    make_export(folder.member, name, f"files/team/{name}", "--user", f"{ANN}:{ANN}")
    with closing(ClientHost(2, folder.member.network, f"allow_other,{options}")) as host:
        folder.host = host.attach(
            add_client(folder.member, name, f"{name}-laptop"), "--subtree", f"/files/team/{name}"
        )
        folder.path = host.mountpoint
        yield


def test_a_default_client_restores_groups_and_acls_or_names_what_gets_no_group(folder: Folder) -> None:
    folder.sh(ROOT, f"chown {ANN} .")
    folder.sh(ANN, "mkdir -p site/deep; git init -q --shared --template= repo; echo 1 > site/deep/f")
    folder.sh(ANN, "echo old | tee conf report acl web blocked; setfacl -m u:39:r,g::-,o::- report acl")
    folder.sh(ANN, "mkdir inherits; chmod 640 conf web; chmod 604 blocked")
    folder.sh(ROOT, "chgrp 33 conf web blocked; setfacl -dm u:39:r inherits; echo old > bobs")
    folder.sh(ROOT, f"cp bobs bobs-gone; chown {BOB} bobs*; chmod 666 bobs*")
    with _on_laptop(folder, f"uid={LAPTOP},gid={LAPTOP}"):
        good = folder.now()
        before = folder.state()
        folder.sh(
            LAPTOP, "echo oops | tee conf report bobs; rm -rf site repo acl web blocked inherits bobs-gone"
        )
        wrong = folder.state()
        result = folder.rollback(LAPTOP, ".", "--before", good, code=1)
        after = folder.state()
        folder.undo(LAPTOP, result)
        wrong["bobs"] = wrong["bobs"]._replace(mtime_ns=folder.state()["bobs"].mtime_ns)
        assert folder.state() == wrong
    named = {Path(line.split()[2]).name for line in result.err.splitlines() if "skipped" in line}
    assert named == {"web:", "blocked:", ":", "bobs-gone:"}
    narrowed = {name: after.pop(name).mode & 0o7777 for name in ("web", "blocked", "inherits")}
    assert narrowed == {"web": 0o600, "blocked": 0o600, "inherits": 0o705}
    before["bobs"] = before["bobs"]._replace(mtime_ns=after["bobs"].mtime_ns)
    assert after == {name: before[name] for name in before.keys() - {*narrowed, "bobs-gone"}}


def test_a_copy_gets_no_rights_for_a_group_that_the_mount_hides(folder: Folder) -> None:
    folder.sh(ROOT, f"chown {ANN} .; echo old > conf; chown {ANN}:33 conf; chmod 640 conf")
    with _on_laptop(folder, f"gid={LAPTOP}"):
        folder.now()
        folder.sh(ROOT, "rm conf")
        assert "conf: it was restored without rights" in folder.rollback(ROOT, "conf", code=1).err
    assert folder.state()["conf"].mode & 0o777 == 0o600


def test_a_forced_copy_in_another_group_stays_closed_to_those_who_were_shut_out(folder: Folder) -> None:
    folder.sh(ROOT, "echo old > f; chmod 666 f; setfacl -m u:39:- f; chgrp 33 f")
    folder.now()
    folder.sh(BOB, "rm f")
    folder.rollback(BOB, "f", "--force")
    assert folder.sh(BOB, "stat -c %a f") == "600\n"


def test_directories_that_a_chmod_has_closed_are_opened_first(folder: Folder) -> None:
    folder.sh(ANN, "mkdir -p p/a/b; echo 1 > p/a/b/f; setfattr -n user.tag -v 1 p/a/b/f")
    good = folder.now()
    before = folder.state()
    folder.sh(ANN, "find p -depth -exec chmod 0 {} +")
    assert "opened" in folder.rollback(ANN, "p", "--before", good).out
    assert folder.state() == before


@pytest.mark.parametrize("lock", [fcntl.flock, fcntl.lockf])
def test_a_file_that_another_host_has_locked_is_skipped(member: Node, client: Node, lock) -> None:
    folder = Folder(member, client)
    folder.sh(ANN, "echo old | tee locked free")
    good = folder.now()
    folder.sh(ANN, "echo new | tee locked free")
    with open(folder.truth / "locked") as file:
        lock(file, fcntl.LOCK_SH)
        assert "locked: the file is locked" in folder.rollback(ANN, ".", "--before", good, code=1).err
    assert folder.sh(ANN, "cat locked free") == "new\nold\n"


@pytest.mark.parametrize("writer_host", ["member", "client"])
def test_a_file_that_another_host_has_open_for_writing_is_skipped(
    member: Node, client: Node, writer_host
) -> None:
    on_client = Folder(member, client)
    on_client.sh(ANN, "echo old | tee log free; chmod 666 log")
    good = on_client.now()
    on_client.sh(ANN, "echo new | tee log free")
    written, rolled_back = on_client.truth, on_client.path
    if writer_host == "client":
        written, rolled_back = rolled_back, written
    with open(written / "log", "a") as log:
        command = files_command(ANN, "rollback", rolled_back, "--before", good)
        assert (
            "log: the file is open for writing"
            in subprocess.run(command, capture_output=True, text=True).stderr
        )
        log.write("later\n")
    assert on_client.sh(ANN, "cat log free") == "new\nlater\nold\n"


@pytest.mark.parametrize("uid", [ANN, BOB], ids=["owner", "colleague"])  # Bob would write it in place
def test_a_file_that_is_open_for_writing_is_skipped_and_keeps_later_writes(anywhere: Folder, uid) -> None:
    anywhere.sh(ANN, "echo old | tee log read; chmod 666 log")  # the client takes this process for nobody
    good = anywhere.now()
    anywhere.sh(ANN, "echo new | tee log read")
    with open(anywhere.path / "log", "a") as log, open(anywhere.path / "read"):
        assert (
            "log: the file is open for writing" in anywhere.rollback(uid, ".", "--before", good, code=1).err
        )
        log.write("later\n")
    assert anywhere.sh(ANN, "cat log read") == "new\nlater\nold\n"


def _started(folder: Folder, uid: int, *words: object) -> subprocess.Popen:
    command = files_command(uid, "rollback", *words)
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def _stopped_after_first_change(folder: Folder, uid: int, good: str) -> subprocess.Popen:
    """The folder's first name is `0`, and is followed by enough work for the signal to come in time."""
    folder.now()
    process = _started(folder, uid, folder.path, "--before", good, "--delete")
    assert process.stdout.readline().endswith("/0\n")
    process.send_signal(signal.SIGSTOP)
    return process


_MANY = "for n in $(seq 0 300); do echo $n > $n; done"


def test_what_changes_during_a_rollback_is_skipped_and_no_link_is_followed(folder: Folder) -> None:
    folder.sh(ANN, f"mkdir -p p/y p/z outside; echo old | tee p/y/f p/z/f p/zz; cd p; {_MANY}")
    good = folder.now()
    folder.sh(ANN, "cd p; rm [0-9]* y/f z/f; echo new | tee zz zzz")
    folder.path /= "p"
    process = _stopped_after_first_change(folder, ROOT, good)
    folder.sh(BOB, "rmdir y z; ln -s ../outside z; mkdir y; echo work | tee -a zz zzz")
    process.send_signal(signal.SIGCONT)
    errors = process.communicate(timeout=DEADLINE_S)[1]
    assert process.returncode == 1
    skipped = [line.split()[2] for line in errors.splitlines() if "during the rollback" in line]
    assert skipped == [f"{folder.path}/{name}:" for name in ("y/f", "z/f", "zz", "zzz")]
    assert folder.sh(BOB, "ls y ../outside | grep f || cat zz zzz") == "new\nwork\n" * 2


def test_a_killed_rollback_is_finished_by_its_repetition(folder: Folder) -> None:
    folder.sh(ANN, f"echo 0 > 0; git init -q --template= r; cd r/.git/objects; {_MANY}")
    good = folder.now()
    before = folder.state()
    folder.sh(ANN, "rm -rf 0 r/.git")
    process = _stopped_after_first_change(folder, ANN, good)
    process.send_signal(signal.SIGCONT)
    assert wait_for(lambda: bool(os.listdir(folder.truth / "r")), DEADLINE_S)
    process.kill()
    assert "keeps the present state as" in process.communicate()[1]
    assert ".git" not in os.listdir(folder.truth / "r")
    folder.rollback(ANN, ".", "--before", good)
    assert folder.state() == before


def test_it_waits_for_a_moment_with_the_present_state(folder: Folder) -> None:
    folder.sh(ANN, "echo one > f")
    folder.now()
    folder.sh(ANN, "echo two > f")
    first = aspen_files(folder.host, ANN, "rollback", folder.path / "f")
    aspen_files(folder.host, ANN, *first.undo)
    assert folder.sh(ANN, "cat f") == "two\n"


def test_a_git_directory_returns_whole_or_not_at_all(anywhere: Folder) -> None:
    commit = "git add .; git -c user.name=a -c user.email=a@b commit -qm"
    anywhere.sh(ANN, f"git init -q --template= r; cd r; echo 1 > f; {commit} one")
    good = anywhere.now()
    before = anywhere.state()
    anywhere.sh(ANN, f"cd r; echo 2 > f; {commit} two")
    newer = anywhere.state("r/.git")
    assert (
        "only be rolled back as a whole"
        in anywhere.rollback(ANN, "r/.git/refs", "--before", good, code=1).err
    )
    assert "only be rolled back as a whole" in anywhere.rollback(ANN, "r", "--before", good, code=1).err
    anywhere.sh(BOB, "touch r/.git/objects/bobs")
    assert "is newer and belongs to" in anywhere.rollback(ANN, "r", "--before", good, "--delete", code=1).err
    anywhere.sh(BOB, "rm r/.git/objects/bobs")
    assert anywhere.state("r/.git") == newer
    result = anywhere.rollback(ANN, "r", "--before", good, "--delete")
    assert anywhere.state() == before
    anywhere.undo(ANN, result)
    assert anywhere.state("r/.git") == newer


def test_a_database_returns_with_its_journals_and_not_while_it_is_open(folder: Folder) -> None:
    def insert(value: int) -> sqlite3.Connection:
        database = sqlite3.connect(folder.truth / "app.db", isolation_level=None)
        database.executescript(f"PRAGMA journal_mode=WAL; CREATE TABLE t{value}(x)")
        return database

    with closing(insert(1)):  # the table is only in the journal
        good = folder.now()
    with closing(insert(2)):
        assert "is locked" in folder.rollback(ROOT, "app.db", "--before", good, code=1).err
    assert (
        "only be rolled back as a whole" in folder.rollback(ROOT, "app.db-wal", "--before", good, code=1).err
    )
    folder.rollback(ROOT, "app.db", "--before", good)
    with closing(sqlite3.connect(folder.truth / "app.db")) as database:
        assert database.execute("SELECT name FROM sqlite_master").fetchall() == [("t1",)]


def test_a_unit_keeps_its_quota_and_links_do_not_cross_one(folder: Folder) -> None:
    folder.sh(ROOT, "git init -q --bare --template= r; mkdir q; echo 1 > a; ln a q/b")
    good = folder.now()
    folder.sh(ROOT, "echo x >> r/config; rm a q/b")
    for name in "r", "q":
        folder.member.aspen("quota", "set", str(folder.truth / name), "--bytes", "1M")
    errors = folder.rollback(ROOT, ".", "--before", good, "--delete", code=1).err
    assert "r/: it has a quota" in errors
    assert "q/b: it was restored as a separate file" in errors
    assert folder.sh(ROOT, "cat a q/b") == "1\n1\n"


@pytest.mark.parametrize("trash", ["0", "1h"])
def test_a_quota_refuses_only_what_does_not_fit(anywhere: Folder, trash: str) -> None:
    anywhere.member.aspen("trash", "keep", trash)
    table = "create table t(x, y); insert into t values('right', randomblob(300000))"
    anywhere.sh(ANN, f'mkdir d; sqlite3 db "{table}"; for f in d/gone grown cut; do seq 50000 > $f; done')
    good = anywhere.now()
    before = anywhere.state()
    anywhere.sh(ANN, "sqlite3 db \"update t set x='wrong'\"; rm -r d; : > cut; seq 120000 > grown")
    # Even without this file, the former `grown` does not fit beside the present one. Otherwise a rename could
    # replace that, and its reader would keep its room.
    anywhere.sh(ANN, "seq 20000 > newer")
    anywhere.member.aspen("quota", "set", str(anywhere.truth), "--bytes", "1200K", "--inodes", "7")
    wrong = anywhere.state()
    with open(anywhere.truth / "grown"):  # a reader
        result = anywhere.rollback(ANN, ".", "--before", good, "--delete")
    assert anywhere.state() == before
    anywhere.undo(ANN, result)
    assert anywhere.state() == wrong
    anywhere.member.aspen("trash", "keep", "0")


def test_a_file_whose_version_exceeds_the_quota_stays_as_it_is(folder: Folder) -> None:
    folder.sh(ANN, "seq 300000 > f")
    folder.now()
    folder.sh(ANN, "seq 1000 > f")
    folder.member.aspen("quota", "set", str(folder.truth), "--bytes", "1M")
    wrong = folder.state()
    assert "f: Disk quota exceeded" in folder.rollback(ANN, "f", code=1).err
    assert folder.state() == wrong


def test_a_shared_repository_returns_for_the_colleague_who_has_removed_it(anywhere: Folder) -> None:
    git = "git -c safe.directory=* -c user.name=a -c user.email=a@b -C r"
    anywhere.sh(ANN, "git init -q --shared --template= r")
    for user in ANN, BOB:
        anywhere.sh(user, f"echo {user} > r/{user}; set -f; {git} add .; {git} commit -qm {user}")
    anywhere.now()
    anywhere.sh(ANN, "rm -rf r")
    assert "you may not read" in anywhere.rollback(BOB, "r", "--force", "--dry-run", code=1).err
    anywhere.rollback(ANN, "r", "--force")
    assert anywhere.sh(BOB, f"set -f; {git} fsck; {git} log --format=%s") == f"{BOB}\n{ANN}\n"


def test_a_file_keeps_a_group_that_its_owner_is_not_in(folder: Folder) -> None:
    folder.sh(ROOT, f"echo old > f; ln f g; chown {ANN}:33 f")
    good = folder.now()
    before = folder.state()
    folder.sh(ANN, "echo new > f")
    assert len(folder.rollback(ANN, ".", "--before", good).out.splitlines()) == 2
    assert folder.state() == before


def test_a_newer_hard_link_is_deleted_after_its_file_has_got_its_mode_back(folder: Folder) -> None:
    folder.sh(ANN, "echo work > f")
    good = folder.now()
    state = folder.state()
    folder.sh(ANN, "ln f newer; chmod 600 f")
    folder.rollback(ANN, ".", "--before", good, "--delete")
    assert folder.state() == state


def test_a_name_outside_the_path_keeps_its_contents(folder: Folder) -> None:
    folder.sh(ANN, "mkdir p; echo old > p/f; ln p/f outside")
    good = folder.now()
    folder.sh(ANN, "echo new > outside")
    assert "its other hard links were not rolled back" in folder.rollback(ANN, "p", "--before", good).out
    assert folder.sh(ANN, "cat p/f outside") == "old\nnew\n"


def test_the_trash_names_the_remover_and_leads_to_the_rollback(anywhere: Folder) -> None:
    member = anywhere.member
    member.aspen("trash", "keep", "1h")
    anywhere.sh(ANN, "mkdir site old; echo work | tee site/report site/plan; echo ancient > old/report")
    good = int(anywhere.now())
    before = anywhere.state()
    assert wait_for(lambda: time.time() > good + 1, DEADLINE_S * 4)  # quick moments run ahead of the clock
    anywhere.sh(BOB, "rsync -r --delete old/ site/")
    site = str(anywhere.truth / "site")
    items = json.loads(member.aspen("trash", "list", site, "--json"))["items"]
    assert [(item["uid"], item["removed_by_uid"]) for item in items] == [(ANN, BOB)] * 2
    assert "plan (by " in on_terminal(member, "trash", "list", site)
    assert b"site/plan\n" in member.aspen("trash", "list", site)  # scripts take the path from the line's end
    advice = member.run(str(BIN / "aspen"), "trash", "restore", site).stderr.decode().splitlines()
    assert "site/report was replaced" in advice[0]
    assert "aspen files rollback" in member.refused("trash", "restore", site, "--since", "1h")
    anywhere.now()
    member.sh(advice[-1])
    assert anywhere.state() == before
    member.aspen("trash", "keep", "0")


@pytest.mark.parametrize("command", ["trash", "snapshot"])
def test_the_commands_for_root_send_others_to_the_history(member: Node, client: Node, command: str) -> None:
    assert "aspen files rollback" in client.refused(command, "list")
    as_user = member.run(*aspen_as(ANN), command, "list", check=False)
    assert b"aspen files rollback" in as_user.stderr


def test_refusals_say_what_to_do(folder: Folder) -> None:
    folder.sh(ANN, "mkdir d; ln -s d link")
    cases = {
        (folder.member.mountpoint / "kv/a",): "aspen kv rollback",
        ("/etc/passwd",): "not in an aspenfs mount",
        ("",): "empty",
        (f"{folder.path}/link/",): "ambiguous",
        (folder.path, "--before", "2020-01-01"): "reaches back only to",
        (folder.path, "--before", "2999-01-01"): "in the future",
        (folder.path / "typo", "--before", folder.now()): "did not exist",
    }
    for words, expected in cases.items():
        assert expected in aspen_files(folder.host, ANN, "rollback", *words, code=None).err
    folder.member.call("files.keep", keep_s=0)
    assert "aspen files keep 7d" in aspen_files(folder.host, ANN, "history", folder.path, code=1).err


def test_a_mounted_folder_that_is_young_or_made_anew_has_all_its_versions(folder: Folder) -> None:
    member = folder.member
    export = folder.truth.name
    make_export(member, export, f"files/team/{export}", "--trust", "users")

    def record(script: str) -> str:
        folder.sh(ANN, script)
        return folder.now()

    without_folder = record("echo 1 > notes")
    record("mkdir shop; echo first > shop/plan")
    record("rm -r shop")
    for number in range(4):  # the search's middle falls between the two lives of the folder
        record(f"echo {number} >> notes")
    record("mkdir shop; echo the second > shop/plan")
    with closing(ClientHost(2, member.network, "allow_other")) as host:
        host.attach(add_client(member, export, f"{export}-laptop"), "--subtree", f"/files/team/{export}/shop")
        record("rm shop/plan")
        plan = host.mountpoint / "plan"
        versions = aspen_files(host, ANN, "history", plan, "--json").json["versions"]
        assert [version["size"] for version in versions] == [len("the second\n"), len("first\n")]
        assert len(aspen_files(host, ANN, "history", host.mountpoint, "--json").json["changes"]) == 4
        aspen_files(host, ANN, "rollback", plan)
        assert (folder.truth / "shop/plan").read_text() == "the second\n"
        for words in (plan,), (host.mountpoint, "--delete"):
            refusal = aspen_files(host, ANN, "rollback", *words, "--before", without_folder, code=None)
            assert "did not exist at" in refusal.err
        assert (folder.truth / "shop/plan").exists()
