"""`aspen identity exposed` lists what a leaver still knows, and shrinks as that is rotated."""

import json
import re
from contextlib import closing

import pytest

from aspenfs.features.access.core.audit.repeats import READS
from tests.support.control.calling import REFUSED, Aspen
from tests.support.mount import releases
from tests.support.mount.clients import ClientHost, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.smart_http import Server
from tests.support.secrets.people import rule
from tools.harness.fixtures import Loopback

SMALL_LOG = True
PASSWORD = "a long password"


class Team:
    def __init__(self, cluster):
        self.cluster, self.node = cluster, cluster[1]
        self.server = Server(self.node)
        self.node.options = self.server.options
        open_secrets(cluster.start())
        self.aspen = Aspen(self.node.state)

    def read(self, path, token="", **more):
        self.node.call("secrets.request", operation="read", path=path, token=token, **more)

    def write(self, path, token="", /, **data):
        return self.node.call("secrets.request", operation="update", path=path, token=token, data=data)

    def put(self, name, token="", /, **fields):
        self.write(f"secret/data/{name}", token, data=fields)

    def add(self, name, options="--admin"):
        self.aspen(f"account add {name} {options} --password-file -", stdin=PASSWORD)
        return self.write(f"auth/userpass/login/{name}", password=PASSWORD)["auth"]["client_token"]

    def exposed(self, words, *lists):
        found = json.loads(self.aspen(f"identity exposed {words} --json"))
        return [{one["path"]: " ".join(one["fields"]) for one in found[name]} for name in lists]


@pytest.fixture(scope="module")
def shared():
    with Cluster(1, network=Loopback(1)) as cluster:
        yield Team(cluster)


@pytest.fixture
def team(shared):
    shared.cluster.extend()
    return shared


def test_a_password_is_listed_wherever_it_has_gone_until_it_is_rotated(team):
    kim = team.add("kim")
    for name in ("rotated", "patched", "back", "aged", "moved", "copied", "dir/a", "remade", "deleted"):
        team.put(name, password=f"pw-{name}")
        team.read(f"secret/data/{name}", kim)
    team.put("written", kim, password="pw-written")
    team.put("onto", password="pw-other")
    team.aspen("identity disable kim")
    team.put("rotated", password="new")
    team.put("patched", password="pw-patched", host="h")
    for password in ("new", "pw-back"):
        team.put("back", password=password)
    for number in range(11):
        team.put("aged", password="pw-aged", host=f"h{number}")
    team.aspen("secrets delete secret/metadata/remade")
    team.put("remade", password="pw-remade")
    team.node.sh("cd secrets/secret; cp copied copy; mv moved step; mv step onto; mv dir folder; rm deleted")

    def passwords(names):
        return {f"secret/{name}": "password" for name in names.split()}

    current, unknown = passwords("patched back copied written"), passwords("aged onto folder/a remade")
    assert team.exposed("kim", "current", "unknown", "could_read") == [current, unknown, {}]
    said = team.aspen("identity exposed kim")
    assert "pw-" not in said
    assert re.findall(r"(\S+) was deleted", said) == ["secret/deleted"]
    of_copy = map(json.loads, team.aspen("audit search secret/copy --json").splitlines())
    assert not any(one["operation"] in READS for one in of_copy)
    assert team.exposed("kim --copies", "current") == [current | passwords("copy")]
    for path in (*current, *unknown, "secret/copy"):
        team.put(path.removeprefix("secret/"), password="new")
    assert "nothing to rotate" in team.aspen("identity exposed kim --copies")


def test_an_edit_of_one_part_of_a_field_hides_no_other_part(team):
    def fields(new):
        return {
            "env": f"HOST={new}\n\nPASSWORD=one\n",
            "db": {"host": new, "password": "two"},
            "url": f"postgres://app:three@{new}/db",
            "key": f"-----BEGIN KEY-----\nsame\n{new}\n-----END KEY-----\n",
        }

    team.put("parts", team.add("lee"), **fields("a"))
    team.put("parts", **fields("b"), alone="one")
    assert team.exposed("lee", "current") == [{"secret/parts": "alone db.password env:3 url"}]


def test_a_wrapped_read_counts_like_any_other(team):
    team.put("wrapped", password="x")
    team.read("secret/data/wrapped", team.add("wes"), wrap_ttl_s=60)
    assert team.exposed("wes", "current", "unknown") == [{"secret/wrapped": "password"}, {}]


def test_a_wrapped_read_whose_version_an_older_release_has_not_recorded_is_listed_until_a_rotation():
    with closing(releases.SEVENTH()) as release, Cluster(1, network=Loopback(1)) as cluster:
        release.used_by(cluster[1])
        team = Team(cluster)
        team.put("wrapped", password="x")
        team.node.sh(
            f"echo '{PASSWORD}' | aspen account add wes --admin --password-file -"
        )  # its own command
        token = team.write("auth/userpass/login/wes", password=PASSWORD)["auth"]["client_token"]
        team.read("secret/data/wrapped", token, wrap_ttl_s=60)
        team.node.stop()
        releases.upgrade(team.node)
        team.node.start()
        open_secrets(cluster)
        assert team.exposed("wes", "current", "unknown") == [{}, {"secret/wrapped": "password"}]
        team.put("wrapped", password="new")
        assert team.exposed("wes", "current", "unknown") == [{}, {}]


def test_other_engines_are_listed_too(team):
    max_ = team.add("max")
    for mount in ("old", "gone"):
        team.write(f"sys/mounts/{mount}", type="kv", options={"version": "1"})
    team.write("transit/keys/k", exportable=True)
    team.read("transit/export/encryption-key/k", max_)
    for path in ("old/same", "old/changed", "gone/a", "keys/plain"):
        team.write(path, value=path)
        team.read(path, max_)
    team.write("old/changed", value="new")
    team.write("sys/remount", **{"from": "gone", "to": "elsewhere"})
    unknown = {"old/changed": "value", "gone/a": "", "keys/plain": "", "transit/keys/k": "v1"}
    assert team.exposed("max", "current", "unknown") == [{"old/same": "value"}, unknown]

    def is_retired():  # versions have their times in whole seconds
        newest = team.write("transit/keys/k/rotate")["data"]["latest_version"]
        team.write("transit/keys/k/config", min_decryption_version=newest)
        return "transit/keys/k" not in team.exposed("max", "unknown")[0]

    team.cluster.wait_for(is_retired)


def test_the_printed_commands_end_the_credentials_that_an_administrator_has_made(team):
    ned = team.add("ned")
    team.add("bob", "")
    for user in ("bob/password", "ned/password", "extra"):
        team.write(f"auth/userpass/users/{user}", ned, password="another long one")
    team.write("auth/token/create", ned, policies=["default"])
    orphan = team.write("auth/token/create-orphan", ned, policies=["aspen-admins"])["auth"]["client_token"]
    team.put("by-script", orphan, password="x")
    team.aspen("identity revoke ned")
    team.write("auth/userpass/users/bob", token_ttl="1h")
    commands = re.findall("`aspen (.*?)`", team.aspen("identity exposed ned"))
    assert len(commands) == 4
    said = [team.aspen(re.sub(" password$", " password=-", one), stdin=PASSWORD) for one in commands]
    assert "secret/by-script" in "".join(said)
    assert team.exposed("ned", "credentials") == [{}]
    for name in ("nedd", "secret/"):
        team.aspen(f"identity exposed {name}", REFUSED)


def test_decryptions_and_batch_tokens_are_listed_as_uncertain(team):
    zoe = team.add("zoe")
    team.write("sys/mounts/wrapping", type="transit")
    for key in ("opened", "drawn", "only-encrypted"):
        team.write(f"wrapping/keys/{key}")
        sealed = team.write(f"wrapping/encrypt/{key}", zoe, plaintext="YQ==")["data"]["ciphertext"]
        if key == "opened":
            team.write(f"wrapping/decrypt/{key}", zoe, ciphertext=sealed)
    team.write("wrapping/datakey/plaintext/drawn", zoe)
    team.write("auth/token/create", zoe, policies=["default"])
    team.write("auth/token/create-orphan", zoe, policies=["default"], type="batch")
    [unknown] = team.exposed("zoe", "unknown")
    assert [*unknown] == [
        "auth/token/create-orphan",
        "wrapping/datakey/plaintext/drawn",
        "wrapping/decrypt/opened",
    ]


def test_a_secret_id_that_offboarding_has_spared_is_listed_until_it_ends(team):
    team.write("sys/auth/approle", type="approle")
    team.write("auth/approle/role/web", token_policies="default")
    made = team.write("auth/approle/role/web/secret-id", team.add("sam"))["data"]
    team.aspen("identity revoke sam --spare-machines")
    said = team.aspen("identity exposed sam")
    assert made["secret_id_accessor"] in said
    [command] = re.findall("`aspen (.*?)`", said)
    team.aspen(command)
    assert "nothing to rotate" in team.aspen("identity exposed sam")


def test_nobody_is_told_to_give_a_password_to_a_user_who_has_none(team):
    team.write("auth/userpass/users/gone", team.add("tom"), password=PASSWORD)
    assert team.exposed("tom", "credentials") == [{"auth/userpass/users/gone": ""}]
    team.aspen("identity revoke userpass:gone")
    assert team.exposed("tom", "credentials") == [{}]


def test_a_deleted_person_is_not_hidden_by_the_login_that_they_have_left(team):
    team.put("early", team.add("una"), password="x")
    team.aspen("secrets delete identity/entity/name/una")
    [command] = re.findall("`aspen (.*?)`", team.aspen("identity exposed una"))
    assert "secret/early" in team.aspen(command)


def test_a_password_is_no_longer_listed_once_its_owner_has_used_a_link(team):
    team.add("eve", "")
    team.write("auth/userpass/users/eve/password", team.add("val"), password=PASSWORD)
    [secret] = re.findall(r"aspeninvite1-[\w-]+", team.aspen("account invite eve --reset"))
    assert team.exposed("val", "credentials") == [{"auth/userpass/users/eve": ""}]
    team.write("auth/userpass/invitation/accept", username="eve", secret=secret, password="her own choice")
    assert team.exposed("val", "credentials") == [{}]


def test_a_laptop_learns_only_what_its_login_may_read(team):
    pat = team.add("pat")
    for name in ("open", "closed"):
        team.put(name, pat, password=name)
    team.add("auditor", "")
    policy = rule("sys/*", "read", "list", "sudo") + rule("secret/data/open", "read")
    team.write("sys/policy/auditor", policy=policy + rule("identity/lookup/entity", "update"))
    team.write("identity/entity/name/auditor", policies="auditor")
    with closing(ClientHost(1, team.cluster.network)) as laptop:
        laptop.extra |= {"HOME": str(laptop.base), "XDG_CONFIG_HOME": str(laptop.base / ".config")}
        login = f"login localhost:{team.server.port} --ca-cert {team.server.certificate} --user auditor"
        laptop.aspen(*login.split(), stdin=PASSWORD.encode())
        assert "secret/closed" in laptop.refused("identity", "exposed", "pat")
        found = json.loads(laptop.aspen("identity", "exposed", "pat", "--json", check=False))
    listed = [(one["path"], one["fields"]) for one in found["current"] + found["unknown"]]
    assert listed == [("secret/open", ["password"]), ("secret/closed", [])]


def test_a_gap_in_the_trail_adds_what_a_disabled_person_could_read():
    with Cluster(1, network=Loopback(1)) as cluster:
        team = Team(cluster)
        team.add("ola", "")
        team.aspen("secrets allow ola secret/app/")
        team.aspen("identity disable ola")
        team.aspen("identity revoke ola")
        next(team.node.state.glob("audit/*.jsonl")).unlink()
        cluster.wait_for(lambda: team.exposed("ola", "could_read") == [{"secret/data/app/*": ""}])
