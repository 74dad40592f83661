"""Keys, the status and the reflog by `aspen login`, beside the same commands on a member."""

import json
import shlex
from contextlib import closing
from types import SimpleNamespace

import pytest

from aspenfs import errors
from aspenfs.features.secrets.web.key_methods import ROLLBACK_KEYS_MAX
from tests.support.forge.gits import git, make
from tests.support.mount.clients import ClientHost, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.forking import UNFORKED
from tests.support.mount.mounting import BIN
from tests.support.mount.smart_http import Server
from tests.support.secrets.people import rule
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount
SMALL_LOG = True
PASSWORD = b"a long password"
POLICY = (
    rule("keys/app/*", "create", "read", "update", "delete", "list"),
    rule("keys/app/denied/*", "deny"),
    rule("keys/app/mixed/fixed", "read"),
    rule("keys/kept/*", "create", "read", "update"),
    rule("keys/names/*", "list"),
)


@pytest.fixture(scope="module")
def site():
    with Cluster(1, network=Loopback(1)) as cluster, closing(ClientHost(1, cluster.network)) as host:
        node = cluster[1]
        server = Server(node)
        node.options = server.options
        open_secrets(cluster.start())
        node.aspen("account", "add", "ann", "--password-file", "-", stdin=PASSWORD)
        server.write("sys/policy/keys", policy="".join(POLICY))
        server.write("identity/entity/name/ann", policies="keys")
        address = f"localhost:{server.port}"
        host.extra |= {"HOME": str(host.base), "XDG_CONFIG_HOME": str(host.base), "ASPEN_ADDRESS": address}
        host.aspen("login", address, "--ca-cert", str(server.certificate), "--user", "ann", stdin=PASSWORD)

        def ann(line, code=0):
            done = host.run(f"{BIN}/aspen", *shlex.split(line), check=False)
            assert done.returncode == code, done
            return (done.stdout + done.stderr).decode(errors="replace")

        def root(line):
            return node.aspen(*shlex.split(line)).decode(errors="replace")

        yield SimpleNamespace(node=node, host=host, server=server, ann=ann, root=root)


def put(run, key, value):
    return json.loads(run(f"kv put {key} {value} --json"))["revision"]


def test_a_login_prints_what_a_member_prints(site):
    first = put(site.ann, "app/same//a", "one")
    put(site.ann, "app/same//a", "two")
    put(site.ann, "app/same/", "''")
    put(site.ann, "--key-base64 YXBwL3NhbWUv/wAK", "odd")
    site.node.sh(
        "for n in 1 2 3; do for _ in 1 2; do head -c 200000 /dev/urandom >kv/app/same/$n; done; done"
    )
    for line in (
        "get app/same//a --json",
        f"get app/same//a --revision {first}",
        "ls app/sa --long",
        "ls app/same/ --json",
        "history app/same//a",
        "history --prefix app/same/ --json",
        "rollback app/same//a --dry-run",
    ):
        assert site.ann(f"kv {line}") == site.root(f"kv {line}"), line
    limited = site.ann("kv ls app/same/ --json --limit 4")
    assert (limited.count('"key"'), "there are more" in limited) == (4, True)
    site.ann("kv rm app/same//a")
    assert "no such key" in site.ann("kv rm app/same//a", 1)
    assert "no such key" in site.ann("kv get app/same//a", 1)


def test_a_new_key_follows_the_umask_and_an_existing_one_keeps_its_mode(site):
    for umask, key in (("077", "private"), ("022", "public"), ("077", "public"), ("022", "private")):
        site.host.run("sh", "-c", f"umask {umask}; {BIN}/aspen kv put app/modes/{key} {umask}")
    assert site.node.sh("stat -c %a kv/app/modes/private kv/app/modes/public") == "600\n644\n"
    assert site.ann("kv get app/modes/private").strip() == "022"


def test_a_token_with_a_named_policy_has_none_of_its_persons(site):
    site.server.write("sys/policy/maker", policy=rule("auth/token/create", "update", "sudo"))
    site.server.write("sys/policy/upload", policy=rule("keys/upload/*"))
    site.server.write("identity/entity/name/ann", policies="keys,maker")
    site.node.sh("mkdir -p kv/app kv/upload; echo hush | tee kv/app/wide kv/upload/narrow")
    token = site.ann("secrets write auth/token/create policies=upload --field client_token").strip()
    site.server.write("identity/entity/name/ann", policies="keys")

    def read(key):
        return site.node.call("secrets.request", operation="read", path=f"keys/{key}", token=token)

    assert read("upload/narrow")["data"] == {"value": "hush\n"}
    with pytest.raises(errors.AccessDenied):
        read("app/wide")
    assert site.ann("kv get app/wide") == "hush\n"


def test_policies_decide_and_modes_stay_unseen(site):
    site.node.sh(
        "cd kv; mkdir -p app/denied names other; echo hush | tee app/denied/k names/k other/k app/own"
    )
    site.node.sh("chmod 600 kv/app/own")
    assert site.ann("kv get app/own") == "hush\n"
    for line in (
        "get other/k",
        "put other/k v",
        "rm other/k",
        "history other/k",
        "rollback other/k",
        "ls other/",
    ):
        assert "permission denied" in site.ann(f"kv {line}", 1)
    assert {"names/k", "other/k", "app/denied/k"} & {*site.ann("kv ls").split()} == {"names/k"}
    assert "hush" not in site.ann("kv ls names/ --json")
    assert site.ann("kv ls names/ -l").split()[-6:] == [*"-----", "names/k"]
    site.node.sh("echo new | tee kv/app/denied/k kv/app/own; chmod 644 kv/app/own")
    assert site.ann("kv history --prefix app/d") == ""
    restored = site.ann("kv rollback app/own")
    assert ("lock out" in restored, "chmod" in restored) == (True, False)
    assert site.node.sh("stat -c %a kv/app/own") == "600\n"


def test_each_write_of_a_rollback_needs_its_right(site):
    created = put(site.ann, "kept/new", "v")
    for option in ("--dry-run", ""):
        assert "permission denied" in site.ann(f"kv rollback kept/new --undo {created} {option}", 1)
    assert "deleted app/new" in site.ann(f"kv rollback app/new --undo {put(site.ann, 'app/new', 'v')}")
    site.node.sh(
        "mkdir -p kv/app/mixed; echo v | tee kv/app/mixed/fixed kv/app/mixed/free; rm -r kv/app/mixed"
    )
    assert "1 of 2 entries cannot" in site.ann("kv rollback app/mixed", 1)
    assert site.root("kv ls app/mixed/") == "app/mixed/free\n"


def test_earlier_values_need_sudo_after_a_compaction(site):
    first = put(site.ann, "app/old", "hush")
    second = put(site.ann, "app/old", "new")
    put(site.ann, "app/gone/k", "hush")
    site.ann("kv rm app/gone/k")
    put(site.root, "erased", "v")
    site.root("kv history --erase erased")
    listed = site.ann("kv history app/old")
    assert ("hush" in listed, "left out: 1" in listed) == (False, True)
    for line in (
        f"get app/old --revision {first}",
        f"rollback app/old --undo {second}",
        "rollback app/gone/k",
        "rollback app/gone/",
    ):
        assert "sudo on keys/app/" in site.ann(f"kv {line}", 1)


def test_too_large_a_rollback_changes_nothing(site):
    puts = [{"op": "put", "key": b"app/many/%d" % n, "value": b"v"} for n in range(ROLLBACK_KEYS_MAX + 1)]
    for start in range(0, len(puts), 100):
        site.server.call("kv.txn", compares=[], then=puts[start : start + 100])
    site.root("kv rm --prefix app/many/")
    assert "smaller folder" in site.ann("kv rollback app/many/ --deleted", 1)
    assert site.root("kv ls app/many/") == ""


def test_what_needs_a_member_is_refused_with_the_remedy(site):
    assert "on a member. With a login, --revision" in site.ann("kv rollback app/k --before 5", 4)
    for line in (
        "rm a b",
        "rm --prefix a",
        "put a v --lease 1",
        "ls --revision 1",
        "history a --erase",
        "cas a 1 2",
    ):
        assert "on a member" in site.ann(f"kv {line}", 4)


def test_keys_never_go_to_the_login_in_place_of_a_node(site, monkeypatch):
    state = site.host.base / "stopped"
    state.mkdir()
    monkeypatch.setitem(site.host.extra, "ASPEN_STATE_DIR", str(state))
    put(site.ann, "app/where", "v")
    site.ann(f"kv get app/where --state-dir {state}", 4)
    with monkeypatch.context() as patch:
        patch.delitem(site.host.extra, "ASPEN_ADDRESS")
        assert "$ASPEN_STATE_DIR" in site.ann("kv get app/where", 4)
    assert "this host's node" not in site.ann("changes kv/app/where --undo")
    (state / "cluster.json").write_text("{}")
    assert "this host's node" in site.ann("changes kv/app/where --undo")
    site.ann("kv get app/where", 4)


def test_keys_become_variables_as_on_a_member(site):
    put(site.ann, "app//50%.env", "A=one")
    put(site.ann, "app/port", "80")
    line = f"{UNFORKED}=1 {BIN}/aspen run --env-key app//50%.env --env B=keys/app/port -- printenv A B"
    assert site.host.sh(line) == site.node.sh(line) == "one\n80\n"
    assert "permission denied" in site.ann("run --env-key other/k -- true", 125)
    assert "no such key" in site.ann("run --env-key app/none -- true", 125)


def test_a_key_with_a_newline_is_no_variable_until_the_printed_command_has_run(site):
    put(site.ann, "app/echoed", "'80\n'")
    assert "has no fields" in site.ann("run --env keys/app/echoed -- true", 125)
    refusal = site.ann("run --env B=keys/app/echoed -- true", 125)
    site.host.sh(f"PATH={BIN}:$PATH; {refusal.splitlines()[2]}")
    assert site.ann("kv get app/echoed") == "80"


def test_the_status_asks_the_cluster_only_with_its_option(site):
    assert "aspen status --login" in site.ann("status", 4)
    assert json.loads(site.ann("status --json", 4))["daemon"] is None
    assert site.ann("status --login").startswith("healthy\n")
    found = json.loads(site.ann("status --login --json"))
    assert found.keys() == {
        "healthy",
        "conditions",
        "members",
        "name",
        "leader",
        "term",
        "revision",
        "upgrade",
    }


def test_a_reader_sees_the_reflog_of_branches_without_accessors(site):
    site.server.call("forge.create", name="app", writers=["ann"])
    site.server.call("forge.create", name="closed", readers=[])
    work = make(site.node.base / "work", 1)
    git(work, "push", f"{site.node.mountpoint}/forge/app.git", "main", "main:refs/notes/n")
    git(work, "push", f"{site.node.mountpoint}/forge/app.git", "main:topic")
    site.ann(
        json.loads(site.ann("changes forge/app --json -n 1").splitlines()[0])["undo"].removeprefix("aspen ")
    )
    whole = json.loads(site.root("forge reflog app --json"))
    assert whole[0]["token"]
    shown = [one | {"token": ""} for one in whole if one["ref"].startswith("refs/heads/")]
    assert json.loads(site.ann("forge reflog app --json")) == shown
    assert "topic" not in site.ann("forge reflog app main")
    site.ann("forge reflog closed", 1)


def test_a_login_learns_how_to_undo_a_push_to_a_protected_branch(site):
    site.server.call("forge.create", name="guarded", writers=["ann"])
    work = make(site.node.base / "guarded", 2)
    old, new = git(work, "rev-parse", "main~", "main").split()
    for commit in (old, new):
        git(work, "push", f"{site.node.mountpoint}/forge/guarded.git", f"{commit}:refs/heads/main")
    site.root("forge set guarded --protect main")
    refusal = site.ann(f"forge rollback guarded main --undo {old}..{new}", 1)
    assert "propose it as a patch" in refusal
