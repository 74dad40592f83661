"""`aspen changes` and the writers of values, on three members. Each test has a folder of its own."""

import json
import time
from contextlib import closing
from urllib.parse import urlencode

import pytest

from aspenfs.client.connection import ControlClient
from aspenfs.host.state_directory.paths import choose_socket
from aspenfs.stored.changes import SAVE_NS
from tests.support.forge.gits import make
from tests.support.mount import releases
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.sessions import sessions, type_in
from tests.support.mount.smart_http import Server
from tests.support.mount.users import acting_as
from tests.support.secrets.people import rule
from tests.support.waiting import DEADLINE_S, pause, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
NOBODY = 65534
SUDO = "echo 1 > /proc/self/loginuid"  # what a login leaves behind sudo; the account `daemon` has that uid
VIM = "vim -u NONE -i NONE -N -es -c 'set backupskip= backupdir=. directory=. updatecount=1 backupcopy=no'"


@pytest.fixture(scope="module")
def shared():
    with Cluster(3, network=Loopback(3)) as cluster:
        cluster.server = Server(cluster[2])
        cluster[2].options = cluster.server.options
        open_secrets(cluster.start())
        yield cluster


@pytest.fixture
def cluster(shared):
    shared.extend()
    return shared


def answer(node, uid=0, **params):
    with (
        acting_as(uid),
        ControlClient(str(choose_socket({}, uid, str(node.state))), timeout_s=DEADLINE_S) as client,
    ):
        found = client.call("changes.list", **params)
    return [line for line in found.items if line], " ".join(found.result["notes"])


def lines(node, path, uid=0, **params):
    return answer(node, uid, path=path, **params)[0]


def brief(found):
    return [f"{line['writer']['label']} {line['action']} {line['path']}" for line in found]


def browse(server, token, path, form=None):
    """Signs in, and returns a page."""
    with closing(server.connect()) as connection:
        headers = {
            "Origin": f"https://localhost:{server.port}",
            "Content-Type": "application/x-www-form-urlencoded",
        }
        connection.request("POST", "/sign-in", f"token={token}", headers)
        with connection.getresponse() as response:
            headers["Cookie"] = response.headers["Set-Cookie"].partition(";")[0]
            response.read()
        connection.request("POST" if form else "GET", path, form and urlencode(form), headers)
        response = connection.getresponse()
        text = response.read().decode()
        assert response.status in (200, 303), text
        return text


def test_somebody_who_was_not_told_finds_three_changes_and_undoes_the_right_one(cluster):
    one, two, three = cluster
    server = cluster.server
    one.sh("mkdir kv/web; echo port=80 > kv/web/conf")
    for password in ("first-password", "second-password"):
        server.write("secret/data/web", data={"password": password})
    server.call("forge.create", name="web", writers=["cem"])
    bea = server.token("bea", rule("secret/*", "read", "list", "update"))
    cem = server.token("cem")
    since_ns = time.time_ns()

    one.sh(f"{SUDO}; cd kv/web; {VIM} -c s/80/8o/ -c wq conf")
    browse(server, bea, "/secrets/secret/web?tab=versions", {"action": "1"})
    server.git(make(two.base / "work", 1), "push", server.url("web", cem), "main")
    two.sh("for n in $(seq 15); do echo $n > kv/web/heartbeat; done")

    found, notes = answer(three, since_ns=since_ns, diff=True)
    assert brief(found) == [
        "daemon as root on n1 changed kv/web/conf",
        "bea on n2 changed secrets/secret/web",
        "cem on n2 created forge/web",
        "root on n2 created kv/web/heartbeat",
        "root on n2 changed kv/web/heartbeat",
        "root on n2 changed kv/web/heartbeat",
    ]
    assert (found[4]["count"], notes) == (13, "")
    assert "-password" not in json.dumps(found)
    *_, removed, added, undo = three.sh("cd kv; aspen changes web --by daemon --diff --undo").splitlines()
    assert (removed, added) == ("    | -port=80", "    | +port=8o")
    assert three.sh(f"{undo} >&2; cat kv/web/conf") == "port=80\n"
    assert three.sh(undo) == "unchanged web/conf\n"
    three.sh(f"{found[1]['undo']}; grep -q second secrets/secret/web")
    assert "port=8o\\n             daemon as root on n1" in three.sh("aspen kv history web/conf")
    assert "bea on n2" in three.sh("aspen secrets history secret/web")
    assert "by bea on n2" in browse(server, bea, "/secrets/secret/web?tab=versions")


@pytest.mark.parametrize("top", ["kv", "secrets/secret"])
def test_a_save_is_one_line_and_one_without_a_change_takes_no_blame(cluster, top):
    cluster[1].sh(f"mkdir {top}/saves; cd {top}/saves; echo a > f; sed -i s/a/b/ f; {VIM} -c s/b/c/ -c wq f")
    cluster[2].sh(f"cd {top}/saves; {VIM} -c wq f; sed -i s/x/y/ f; echo c > f; touch f")
    found = lines(cluster[3], f"{top}/saves")
    assert brief(found) == [
        f"root on n1 {action} {top}/saves/f" for action in ("created", "changed", "changed")
    ]
    assert len(lines(cluster[3], f"{top}/saves", all=True)) > len(found)
    assert cluster[3].sh(f"{found[-1]['undo']} >&2; cat {top}/saves/f") == "b\n"


@pytest.mark.parametrize("top", ["kv", "secrets/secret"])
def test_a_folders_removal_is_one_line_that_can_be_undone(cluster, top):
    cluster[1].sh(f"mkdir -p {top}/gone/sub; cd {top}/gone; echo v | tee a b sub/c")
    cluster[2].sh(f"rm -r {top}/gone")
    found = lines(cluster[3], f"{top}/gone", by="n2")
    assert brief(found) == [f"root on n2 deleted {top}/gone/"]
    assert cluster[3].sh(f"{found[0]['undo']} >&2; cd {top}/gone; cat a b sub/c") == "v\n" * 3
    assert brief(lines(cluster[3], f"{top}/gone", by="n2")) == brief(found)


def test_renames_modes_appends_and_expiries_have_their_writers(cluster):
    cluster[1].sh('mkdir kv/kinds; cd kv/kinds; echo v | tee "it\'s old" log closed')
    since_ns = time.time_ns()
    cluster[2].sh('cd kv/kinds; mv "it\'s old" new; echo more >> log; chmod 600 closed')
    with ControlClient(str(choose_socket({}, 0, str(cluster[3].state)))) as client:
        lease = client.call("lease.grant", ttl_ms=1500).result["lease"]
        client.txn(
            [], [{"op": "put", "key": b"kinds/up/%d" % n, "value": b"v", "lease": lease} for n in (1, 2)]
        )
        assert wait_for(lambda: client.get(b"kinds/up/1") is None)
    found = lines(cluster[3], "kv/kinds", since_ns=since_ns)
    assert brief(found) == [
        "root on n2 renamed kv/kinds/it's old",
        "root on n2 changed kv/kinds/log",
        "root on n2 permissions kv/kinds/closed",
        "root on n3 created kv/kinds/up/",
        "expiry deleted kv/kinds/up/",
    ]
    assert cluster[3].sh(f"({found[0]['undo']}) >&2; ls kv/kinds") == "closed\nit's old\nlog\n"


def test_a_renamed_secret_has_no_command_that_would_delete_its_only_name(cluster):
    top = "secrets/secret/moved"
    cluster[1].sh(f"mkdir {top}; cd {top}; echo 1 | tee a b c used taken; echo 2 | tee a b; rm used")
    pause(SAVE_NS / 1e9)  # a younger one counts as a temporary file
    cluster[2].sh(f"cd {top}; mv a used; mv b taken; mv c d")
    found = lines(cluster[3], top, by="n2")
    assert [(line["action"], line["detail"], bool(line["undo"])) for line in found] == [
        ("renamed", f"to {top}/used, version 2", False),
        ("changed", "version 2", True),
        ("renamed", f"to {top}/taken, version 2", True),
        ("renamed", f"to {top}/d", False),
    ]
    token = cluster.server.token("fay", rule("secret/metadata/moved/a", "read"))
    assert "to another place" in browse(cluster.server, token, "/changes")


def test_a_caller_sees_only_the_histories_that_it_may_read(cluster):
    node, server = cluster[2], cluster.server
    since_ns = time.time_ns()
    node.sh(
        "mkdir -p kv/seen/shut; cd kv/seen; chmod 711 shut; echo '<b>' | tee '<i>' shut/k\n"
        "(umask 77; echo v > own)\n"
        "cd ../../secrets/secret; mkdir seen; echo v | tee seen/named seen/unlisted private"
    )
    server.call("forge.create", name="shut", readers=[])
    node.sh(f"git -C {make(node.base / 'shut', 1)} push -q $PWD/forge/shut.git main")
    readable = ("secret/metadata/seen/named", "secret/metadata/seen/*", "keys/seen/<i>")
    policy = "".join(rule(path, "read") for path in readable) + rule("secret/metadata/", "list")
    token = server.token("dan", policy)

    assert brief(lines(node, "", NOBODY, since_ns=since_ns)) == ["root on n2 created kv/seen/<i>"]
    page = browse(server, token, "/changes?diff=on").replace("<wbr>", "")
    assert all(text in page for text in ("seen/named", "kv/seen/&lt;i&gt;", "&lt;b&gt;"))
    assert not any(
        text in page for text in ("unlisted", "secret/private", "shut", "seen/own", "<i>", "<b>", "sys/")
    )
    everything = "\n".join(brief(lines(cluster[1], "", since_ns=since_ns)))
    for text in ("forge.create forge/shut", "update sys/polic", "created forge/shut", "created kv/seen/own"):
        assert f"root on n2 {text}" in everything
    node.sh(f"{SUDO}; aspen topic create seen")
    found = lines(cluster[1], "", since_ns=since_ns, by="daemon")
    assert brief(found) == ["daemon as root on n2 topic.create topics/seen"]
    auditor = server.token("gus", rule("*", "read", "sudo"))
    assert "created the topic seen" in browse(server, auditor, "/changes?since=yesterday")


def test_secrets_keep_their_writers_through_edits_of_metadata_and_erasure(cluster):
    one, two, three = cluster
    one.sh(f"{SUDO}; mkdir secrets/secret/meta; echo v > secrets/secret/meta/s")
    file = two.mountpoint / "secrets/.metadata/secret/meta/s"
    edited = (
        file.read_text()
        .replace("daemon as root", "mallory")
        .replace('"max_versions": 0', '"max_versions": 3')
    )
    file.write_text(edited)
    metadata = json.loads(file.read_text())
    assert metadata["max_versions"] == 3
    assert metadata["versions"]["1"]["created_by"]["actor"] == "daemon as root on n1"
    assert metadata["last_updated_by"]["actor"] == "root on n2"
    three.sh("rm secrets/.metadata/secret/meta/s")
    assert brief(lines(one, "secrets/secret/meta")) == ["root on n3 erased secrets/secret/meta/s"]


def test_a_clients_user_is_shown_as_its_claim(cluster):
    make_export(cluster[1])
    with closing(ClientHost(1, cluster.network)) as laptop:
        laptop.attach(add_client(cluster[1], "all", "laptop"))
        laptop.sh(f"{SUDO}; for f in kv/far secrets/secret/far; do echo a > $f; echo b >> $f; rm $f; done")
    assert brief(lines(cluster[2], "", by="laptop")) == [
        f"client laptop (claims daemon as root) {action} {path}"
        for path in ("kv/far", "secrets/secret/far")
        for action in ("created", "changed", "deleted")
    ]


def test_an_open_file_keeps_its_writer_through_a_restart(cluster):
    node = cluster[3]
    node.sh(
        f"{SUDO}; exec 3> kv/kept 4> secrets/secret/kept; aspen restart 3>&- 4>&-; echo v >&3; echo v >&4"
    )
    for path in ("kv/kept", "secrets/secret/kept"):
        assert brief(lines(node, path)) == [f"daemon as root on n3 created {path}"]


def test_the_list_says_what_it_cannot_know(cluster):
    node = cluster[3]
    Server(node).write("sys/seal")
    node.sh("mkdir kv/notes; echo v | tee kv/notes/a; echo v > kv/notes/b")
    found, notes = answer(node, count=1)
    assert brief(found) == ["root on n3 created kv/notes/b"]
    assert "Secrets are missing, because this member is sealed" in notes
    assert "Older changes" in notes
    assert "aspen files history" in node.refused("changes", "files/a")
    open_secrets(cluster)


def test_the_manuals_page(cluster):
    type_in(cluster[1], [step for session in sessions("docs/changes.md") for step in session])


def test_an_upgraded_node_records_writers_from_its_start_and_says_why_earlier_changes_have_none():
    with closing(releases.SIXTH()) as release, Cluster(1, network=Loopback(1)) as cluster:
        release.used_by(node := cluster[1])
        node.init()
        open_secrets(cluster)
        node.sh("echo 1 | tee kv/k secrets/secret/s")
        releases.upgrade_at_once(cluster)
        open_secrets(cluster)
        for command in ("changes kv", "kv history k", "secrets history secret/s"):
            assert "feature level 8" in node.sh(f"aspen {command} 2>&1")
        node.sh("echo 2 | tee kv/k secrets/secret/s")
        for path in ("kv", "secrets"):
            assert [line["writer"] and line["writer"]["account"] for line in lines(node, path)] == [
                None,
                "root",
            ]
