"""The exact undo of keys, secrets and branches, by the command lines that are printed for a shell."""

import json
import os

import pytest

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.features.access.core.fields import time_ns
from aspenfs.host.state_directory.paths import choose_socket
from aspenfs.stored.undo_commands import undo_branch, undo_key, undo_secret_removal, undo_secret_write
from tests.support.mount.clusters import Cluster
from tests.support.mount.users import acting_as
from tests.support.waiting import DEADLINE_S
from tools.harness.fixtures import Loopback

SMALL_LOG = True
NOBODY = 65534


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, network=Loopback(1)) as cluster:
        cluster.start()[1].aspen("secrets", "init")
        compact(cluster[1])
        yield cluster


@pytest.fixture
def node(cluster):
    cluster.extend()
    return cluster[1]


def compact(node):
    node.call("kv.erase", start=b"none", end=b"none\0")


def changed(node, script):
    """Runs a script in kv/, and returns the first and last revision of its changes."""
    before = node.call("status")["revision"]
    node.sh(f"cd kv; {script}")
    return before + 1, node.call("status")["revision"]


def refusal(node, command):
    return node.sh(f"! {command} 2>&1")


@pytest.mark.parametrize("is_compacted", [False, True])
def test_each_kind_of_change_of_a_key_is_undone_unless_a_later_one_followed(node, is_compacted):
    top = f"kinds-{is_compacted}"
    node.sh(f"mkdir kv/{top}; cd kv/{top}; echo 1 | tee written saved deleted replaced later")
    scripts = {
        "written": "echo 2 > written; echo 3 >> written",
        "saved": "mv saved saved~; echo 2 > saved; rm saved~",
        "deleted": "rm deleted",
        "replaced": "(umask 77; echo 2 > next); chown 7 next; mv next replaced",
        "created": "echo 2 > created",
        "later": "echo 2 > later",
    }
    commands = {
        name: undo_key(f"{top}/{name}".encode(), *changed(node, f"cd {top}; {script}"))
        for name, script in scripts.items()
    }
    node.sh(f"echo 3 > kv/{top}/later")
    if is_compacted:
        node.sh("echo 1 > kv/newest")
        compact(node)
    assert "changed again later" in refusal(node, commands.pop("later"))
    assert "would delete" in node.sh(commands["created"] + " --dry-run")
    node.sh(" && ".join(commands.values()))
    assert node.sh(f"cd kv/{top}; grep '' *").split() == [
        "deleted:1",
        "later:3",
        "replaced:1",
        "saved:1",
        "written:1",
    ]
    assert node.sh(f"stat -c %a:%u kv/{top}/replaced") == "644:0\n"


def test_a_hostile_name_stays_one_argument_and_only_its_writers_may_undo(node):
    name = b"-n '$(touch pwned)\\\n\x1b\xff"
    path = node.mountpoint / "kv" / os.fsdecode(name)
    first = node.call("status")["revision"] + 1
    path.write_text("x")
    last = int(os.getxattr(path, "user.aspen.revision"))
    with (
        acting_as(NOBODY, []),
        ControlClient(str(choose_socket({}, NOBODY, str(node.state))), timeout_s=DEADLINE_S) as client,
    ):
        (outcome,) = filter(None, client.stream("kv.undo", key=name, first=first, last=last))
    assert "may not delete" in outcome["note"]
    command = undo_key(name, first, last)
    assert command.isprintable()
    node.sh(f"bash <<'END'\n{command}\nEND")
    assert not path.exists()


def test_a_folders_removal_is_undone_whole_or_not_at_all(node):
    node.sh("mkdir -p kv/gone/sub; cd kv/gone; echo 1 | tee a sub/b retired; rm retired")
    node.sh(undo_key(b"gone/", *changed(node, "rm -r gone")))
    assert node.sh("find kv/gone -type f | sort").split() == ["kv/gone/a", "kv/gone/sub/b"]
    command = undo_key(b"gone/", *changed(node, "rm -r gone"))
    node.sh("mkdir kv/gone; echo 2 > kv/gone/a")
    assert "gone/a: it was changed again later" in refusal(node, command)
    assert node.sh("grep -r '' kv/gone") == "kv/gone/a:2\n"


@pytest.mark.parametrize(
    ("command", "folder"),
    [("kv rollback part/", "kv/part"), ("secrets rollback secret/part/", "secrets/secret/part")],
)
def test_the_last_line_of_a_partial_rollback_finishes_it(node, command, folder):
    node.sh(f"mkdir {folder}; cd {folder}; echo 1 | tee a b; rm a; echo 2 > b; rm b")
    *_, warning, finish = node.sh(f"aspen {command} 2>&1").splitlines()
    assert "only a part" in warning
    assert node.sh(f"{finish} >/dev/null; cat {folder}/*") == "1\n2\n"


@pytest.mark.parametrize(
    ("top", "script", "mode"),
    [
        ("public", "rm -r old", "644"),
        ("closed", "chmod 600 old/k; rm -r old", "600"),
        ("closed above", "chmod 700 old; rm -r old", "600"),
        ("name reused", "chmod 600 old/k; rm old/k; echo 3 > old/k; rm -r old", "600"),
        ("long ago", "chmod 600 old/k; for n in $(seq 3 15); do echo $n > web/k; done", "600"),
        ("closed later", "rm -r old; chmod 600 web/k", "600"),
    ],
)
def test_a_swapped_key_gets_its_last_mode_and_the_last_line_opens_a_closed_one(node, top, script, mode):
    _, good = changed(node, f"mkdir '{top}'; cd '{top}'; mkdir web next; echo 1 > web/k; echo 2 > next/k")
    node.sh(f"cd 'kv/{top}'; mv web old; mv next web; {script}")
    said = node.sh(f"aspen kv rollback '{top}/web/' --revision {good} 2>&1")
    show = f"cd 'kv/{top}/web'; cat k; stat -c %a k"
    assert node.sh(show).split() == ["1", mode]
    assert ("lock readers out" in said) == (mode == "600")
    if mode == "600":
        assert node.sh(f"{said.splitlines()[-1]}; {show}").split() == ["1", "644"]


def version_time(node, name, number, field):
    versions = json.loads(node.aspen("secrets", "read", "--json", f"secret/metadata/{name}"))["versions"]
    return time_ns(versions[str(number)], field)


def test_a_secrets_write_creation_and_removal_are_undone_once(node):
    node.sh("mkdir secrets/secret/app; cd secrets/secret/app; echo 1 | tee db new; echo 2 > db; echo 3 > db")
    for name, first, last in ("db", 2, 3), ("new", 1, 1):
        created_ns = version_time(node, f"app/{name}", last, "created_time")
        command = undo_secret_write(f"secret/app/{name}", first, last, created_ns)
        node.sh(command)
        assert "changed again later" in refusal(node, command)
    node.sh("rm secrets/secret/app/db")
    removed_ns = version_time(node, "app/db", 4, "deletion_time")
    node.sh(undo_secret_removal("secret/app/", removed_ns, removed_ns))
    assert node.sh("cd secrets/secret/app; grep -H '' *") == "db:1\n"


def test_a_branchs_push_creation_and_deletion_are_undone_unless_it_has_moved(node, tmp_path):
    node.aspen("forge", "create", "app")
    git = f"git -C {tmp_path} -c user.name=n -c user.email=n@example.net"
    refs = "HEAD:refs/heads/main HEAD:refs/heads/topic"
    push = f"{git} commit -qm m --allow-empty; {git} push -q $PWD/forge/app.git {refs}; {git} rev-parse HEAD"
    one, two = node.sh(f"{git} init -q; {push}; {push}").encode().split()
    topic = b"refs/heads/topic"
    assert "changed again later" in refusal(node, undo_branch("app", topic, None, one))
    for old, new in (one, two), (None, one), (one, None):
        node.sh(undo_branch("app", topic, old, new))
        assert node.sh("git ls-remote forge/app.git topic").encode()[:40] == (old or b"")
    node.aspen("forge", "set", "app", "--protect", "main")
    assert "git restore" in refusal(node, undo_branch("app", b"refs/heads/main", one, two))


def test_a_rollback_that_the_users_own_closed_folder_refuses_names_the_chmod(node):
    node.sh(f"install -d -o {NOBODY} 'kv/my own'; install -d -m 700 kv/roots")
    as_user = f"setpriv --reuid={NOBODY} --regid={NOBODY} --clear-groups"
    node.sh(f"cd kv; {as_user} sh -c 'echo 1 > my\\ own/k'")
    first, _ = changed(node, f"{as_user} chmod 644 'my own'")

    def roll_back(folder):
        with (
            acting_as(NOBODY, []),
            ControlClient(str(choose_socket({}, NOBODY, str(node.state))), timeout_s=DEADLINE_S) as client,
        ):
            return list(client.stream("kv.rewind", key=folder, before=first))

    with pytest.raises(errors.AccessDenied, match=r"may not roll back 'kv/roots/'$"):
        roll_back(b"roots/")
    with pytest.raises(errors.AccessDenied, match="run `chmod") as refusal:
        roll_back(b"my own/")
    node.sh(f"{as_user} {str(refusal.value).split('`')[1]}")
    outcomes = roll_back(b"my own/")
    assert node.sh("stat -c %a 'kv/my own'") == "755\n", outcomes
