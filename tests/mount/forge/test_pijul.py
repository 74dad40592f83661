"""A Pijul repository on a mount: the client's requests by HTTPS, the commands, the files and the pages.

The tests share one repository, and each goes on from the state that the former has left. The stock client is
in `tools/stress pijul`.
"""

import json
import os
from contextlib import closing

import pytest

from aspenfs import errors
from tests.support.forge.gits import run
from tests.support.forge.pijul import ADD, AMENDED, EDIT, OTHER, ROOT, made_up
from tests.support.mount.mounting import Mount
from tests.support.mount.smart_http import Server
from tests.support.mount.users import acting_as

SMALL_LOG = True
LARGE = made_up("Large", contents=os.urandom(1_100_000))
STRANGER = 61003


class Scene(Server):
    def begin(self):
        self.mount.start(self.options)
        self.init_secrets()
        self.ann, self.top = self.token("ann"), self.mount.mountpoint / "forge/team/app"
        made = self.mount.aspen(
            "forge", "create", "team/app", "--pijul", "--writer", "ann", "--reader", "bob"
        )
        assert made.decode() == f"{self.top}\n"
        for sample in (ROOT, ADD, EDIT, OTHER):
            assert self.push(sample) == (200, "")

    def get(self, query, token=None):
        return self.ask(f"team/app/.pijul?{query}", self.ann if token is None else token)

    def push(self, sample, more="", token=None):
        return self.ask(f"team/app/.pijul?apply={sample.hash}{more}", token or self.ann, sample.data)

    def audited(self):
        found = self.mount.aspen("audit", "search", "forge/team/app", "--json")
        return [one for one in map(json.loads, found.splitlines()) if "act" in one]

    def state(self, title="main"):
        return (self.top / "channels" / title / "state").read_text().strip()


@pytest.fixture(scope="module")
def shared():
    with closing(Mount()) as mount:
        (made := Scene(mount)).begin()
        yield made


@pytest.fixture
def scene(shared):
    shared.mount.extend()
    yield shared
    shared.mount.rest()
    shared.mount.assert_healthy()


def test_the_client_lists_and_fetches_what_was_pushed(scene):
    assert len(scene.get("channel=main&id=")[1]) == 26
    assert scene.get("channel=none&id=") == (200, "")
    assert (
        scene.get("changelist=2&channel=main")[1]
        == f"2.{EDIT.hash}.{EDIT.state}\n3.{OTHER.hash}.{OTHER.state}\n\n"
    )
    assert scene.get("state=&channel=main")[1].startswith(f"3 {OTHER.state} ")
    assert scene.get("state=1&channel=main")[1].startswith(f"1 {ADD.state} ")
    assert scene.get("state=9&channel=main")[1] == "-\n"
    assert scene.get(f"change={OTHER.hash}")[1] == OTHER.data.decode(errors="replace")
    for query in ("channel=main", "changelist=0&channel=main&path=a"):
        assert "clone the whole channel" in scene.get(query)[1]
    for query in ("change=1", "state=-1", "changelist=x"):
        assert scene.get(query)[0] == 400


def test_only_readers_read_and_only_writers_write(scene):
    bob, reading = scene.token("bob"), scene.token("ann", 'path "forge/*" { capabilities = ["read"] }')
    assert [scene.get("id=", token)[0] for token in ("", scene.token("cy"), bob)] == [401, 404, 200]
    for token in (bob, reading):
        assert scene.push(AMENDED, token=token)[0] == 403
        for method, more in (
            ("create", {"channel": "x"}),
            ("delete", {}),
            ("unrecord", {"change": ADD.hash}),
        ):
            body = json.dumps({"name": "team/app", "channel": "main", **more}).encode()
            with closing(scene.connect()) as connection:
                connection.request("POST", f"/api/v1/forge/channel.{method}", body, {"X-Vault-Token": token})
                assert connection.getresponse().status == 403
    for path in ("channels/main/log", f"changes/{ADD.hash}.change"):
        (scene.top / path).read_bytes()
        with acting_as(STRANGER), pytest.raises(PermissionError):
            (scene.top / path).read_bytes()
    assert scene.state() == OTHER.state
    pushes = {(one["act"], one["result"]) for one in scene.audited() if one["act"].endswith(".push")}
    assert pushes == {("pijul.push", "ok"), ("pijul.push", "NotPermitted")}


def test_a_push_without_a_channel_never_reaches_main_in_place_of_another(scene):
    scene.mount.aspen("forge", "channel", "create", "team/app", "dev", "--from", "main")

    def ask(connection, query, body=None):
        path = f"/forge/team/app/.pijul?{query}"
        connection.request("POST" if body else "GET", path, body, {"X-Vault-Token": scene.ann})
        return connection.getresponse().read().decode()

    with closing(scene.connect()) as for_dev, closing(scene.connect()) as for_main:
        ask(for_dev, "changelist=0&channel=dev")
        ask(for_main, "changelist=0&channel=main")
        assert "--to-channel NAME:NAME" in scene.push(LARGE)[1]  # on a third connection
        assert ask(for_main, f"apply={AMENDED.hash}", AMENDED.data) == ""
        assert "--to-channel dev:dev" in ask(for_dev, f"apply={LARGE.hash}", LARGE.data)
    assert "--to-channel NAME:NAME" in scene.push(LARGE)[1]  # whatever other connections have listed
    assert scene.push(LARGE, "&to_channel=dev") == (200, "")
    listed = json.loads(scene.mount.aspen("forge", "channel", "list", "team/app", "--json"))
    assert [tuple(one.values()) for one in listed] == [
        ("dev", 5, scene.state("dev")),
        ("main", 4, AMENDED.state),
    ]


def test_the_mount_and_the_page_show_the_log_also_across_a_restart(scene):
    assert os.listdir(scene.top.parent) == ["app"]
    assert sorted(os.listdir(scene.top)) == ["changes", "channels", "error", "policy.toml"]
    assert len(os.listdir(scene.top / "changes")) == 6
    newest = (scene.top / "channels/dev/log").read_text().partition("\n")[0]
    assert newest == f"{LARGE.hash}\t2026-01-01T00:00:00Z\tAnn\tann\tLarge"
    with (scene.top / f"changes/{LARGE.hash}.change").open("rb") as file:
        start = file.read(10)
        scene.mount.restart()
        assert start + file.read() == LARGE.data
    status, page = scene.ask("team/app", scene.ann)
    assert status == 200
    assert all(text in page for text in (AMENDED.state, "Add &lt;b&gt;", "pushed by ann", "/-/log/dev"))
    assert "pijul clone https://ann:TOKEN@" in page
    assert "Large" in scene.ask("team/app/-/log/dev", scene.ann)[1]
    admin = scene.token("ann", 'path "forge/*" { capabilities = ["read", "update", "sudo"] }')
    scene.call("forge.set", name="team/app", admins=["ann"])
    settings = scene.ask("team/app/-/settings", admin)[1]
    assert ("Save access" in settings, "Default branch" in settings) == (True, False)
    assert "clone it" in scene.ask("team/app/-/tree/main", scene.ann)[1]


def test_what_is_for_git_alone_says_so(scene):
    mount, said = scene.mount, "is a Pijul repository"
    for method, more in (
        ("forge.gc", {}),
        ("tracker.open", {"kind": "issue", "title": "A bug"}),
        ("forge.mirror", {"address": "/nowhere"}),
        ("forge.set", {"branch": "dev"}),
        ("forge.set", {"protect": ["main"]}),
        ("forge.set", {"fsck": "strict"}),
        ("forge.import_begin", {}),
    ):
        with pytest.raises(errors.NotSupported, match=said):
            scene.call(method, name="team/app", **more)
    assert said in scene.git(mount.base, "ls-remote", scene.url("team/app", scene.ann), fails=True)
    assert said in run(mount.base, "git", "clone", f"{scene.top}.git").stdout.decode()
    assert "is a git repository" in scene.ask(f"{scene.create()}/.pijul?id=", scene.ann)[1]
    assert b'writers = ["ann"]' in mount.aspen("forge", "policy", "team/app")


def test_a_snapshot_and_a_backup_bring_channels_and_repositories_back(scene, tmp_path):
    aspen, states = scene.mount.aspen, (scene.state(), scene.state("dev"))
    aspen("snapshot", "create", "s")
    assert aspen("forge", "channel", "unrecord", "team/app", "main", ADD.hash[:6]).count(b"\n") == 2
    aspen("forge", "channel", "delete", "team/app", "dev", "--yes")
    done = {one["act"]: one.get("details") for one in scene.audited() if one["result"] == "ok"}
    assert done["forge.create"]["kind"] == "pijul"
    assert done["forge.channel.create"] == {"name": "team/app", "channel": "dev", "source": "main"}
    assert done["forge.channel.unrecord"] == {"name": "team/app", "channel": "main", "change": ADD.hash[:6]}
    assert aspen("snapshot", "diff", "s").decode().split()[1::2] == [
        f"forge/team/app/channels/{title}/" for title in ("dev", "main")
    ]
    aspen("snapshot", "restore", "s", "forge/team/app", check=False)
    assert scene.state() != states[0]
    aspen("snapshot", "restore", "s", "forge/team/app/channels/main", "--overwrite")
    assert (scene.state(), scene.state("dev")) == states
    aspen("forge", "rename", "team/app", "team/new")
    assert scene.get("id=")[0] == 200
    aspen("forge", "delete", "team/new", "--yes")
    old = scene.mount.mountpoint / ".snapshots/s/forge/team/app"
    assert (old / f"changes/{LARGE.hash}.change").read_bytes() == LARGE.data
    aspen("snapshot", "restore", "s", "forge/team/app")
    aspen("forge", "create", "empty", "--pijul")
    copy = "snapshot", "restore", "s", "forge/team/app/channels/dev", "--to"
    aspen(*copy, "forge/empty/channels/no name", check=False)
    assert not os.listdir(scene.top / "../../empty/changes")
    aspen(*copy, "forge/empty/channels/copy")
    aspen("snapshot", "delete", "s")
    assert (scene.state(), scene.state("../../../empty/channels/copy")) == states
    assert b"in 6 changes" in aspen("forge", "show", "team/app")
    assert aspen("forge", "fsck", "team/app") == b"clean\n"
    aspen("check")
    aspen("backup", str(tmp_path / "backup"))
    aspen("restore", str(tmp_path / "backup"), "--path", "forge/team/app", "--to", str(tmp_path))
    assert not run(tmp_path, "diff", "-r", "-x", "error", "-x", "policy.toml", "app", str(scene.top)).stdout
