"""How `aspen changes` words what people did, on one node."""

import json
import time
from contextlib import closing

import pytest

from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.smart_http import Server
from tests.support.secrets.people import rule
from tests.support.waiting import pause
from tools.harness.fixtures import Loopback

SMALL_LOG = True
PASSWORD = "a long enough password"


@pytest.fixture(scope="module")
def shared():
    with Cluster(1, network=Loopback(1)) as cluster:
        cluster[1].server = Server(cluster[1])
        cluster[1].options = cluster[1].server.options
        open_secrets(cluster.start())
        cluster[1].aspen("account", "invite", "first")
        yield cluster


@pytest.fixture
def node(shared):
    shared.extend()
    return shared[1]


def listed_after(node, script, *options):
    """Runs a script, and returns the new rows of the table without their times."""
    count = len(node.aspen("changes", *options).splitlines())
    node.sh(script)
    return [
        " ".join(row.split()[2:]) for row in node.aspen("changes", *options).decode().splitlines()[count:]
    ]


def test_a_common_act_is_one_plain_line(node):
    acts = {
        "account invite kim": "invited kim",
        "account invite lee --group ops": "invited lee to @ops",
        "account invite ida --until 2099-01-31T00:00:00Z": "invited ida until 2099-01-31T00:00:00Z",
        "identity sign-out kim": "signed out kim",
        "account invite kim --reset": "made a password link for kim",
        "account invite kim --withdraw": "withdrew the password link of kim",
        "account add ann --group ops": "linked a login to ann, and added ann to @people, "
        "and added ann to @ops, and wrote the user ann",
        "identity group ops --add kim --remove lee": "added kim to @ops and removed lee from @ops",
        "identity group ops --add lee --policies wide": "added lee to @ops (policies=wide)",
        "secrets allow @ops secret/prod/": "shared secret/prod/ with @ops",
        "secrets allow kim secret/db keys/app/ --write": "shared secret/db, keys/app/ with kim for writing",
        "secrets disallow kim secret/db --write": "stopped kim from writing secret/db",
        "secrets disallow @ops secret/prod/": "stopped sharing secret/prod/ with @ops",
        "secrets allow nobody secret/db": "shared secret/db with the Unix account nobody (uid=65534)",
        "identity disable lee": "disabled lee",
        "identity revoke lee": "revoked the credentials of lee",
        "forge create shop --writer kim": "created the repository shop (writers=[kim])",
        "mute two_voters --reason known": "muted the warning two_voters",
    }
    script = "\n".join(f"aspen {command}" for command in acts)
    assert listed_after(node, script) == [f"root on n1 {text}" for text in acts.values()]
    line = json.loads(node.aspen("changes", "--json").splitlines()[-2])
    assert (line["action"], line["path"]) == ("forge.create", "forge/shop")
    assert line["detail"] == "name=shop writers=[kim]"
    assert len(listed_after(node, "aspen account invite max", "--all")) == 4


@pytest.mark.parametrize(
    ("command", "name", "words"),
    [
        ("account invite {} --group ops", "first", "AlreadyExists tried to invite first to @ops"),
        ("account invite {} --reset", "absent1", "NotFound tried to make a password link for absent1"),
        (
            "account invite {} --withdraw",
            "absent2",
            "NotFound tried to withdraw the password link of absent2",
        ),
        ("identity sign-out {}", "absent3", "NotFound tried to sign out absent3"),
        ("identity revoke {}", "absent4", "NotFound tried to revoke the credentials of absent4"),
        ("account remove {} --yes", "absent5", "NotFound tried to remove absent5"),
    ],
)
def test_a_refused_act_is_audited_with_its_error(node, command, name, words):
    node.sh(f"! aspen {command.format(name)}")
    assert words in " ".join(node.aspen("audit", "search", "root").decode().split())


def test_a_dry_run_is_no_act_but_the_revocation_of_a_token_is(node):
    node.aspen("snapshot", "create", "tried")
    script = """aspen identity revoke first --dry-run
        aspen identity revoke misspelt --dry-run || true
        aspen snapshot restore tried kv --dry-run"""
    assert listed_after(node, script) == []
    accessor = json.loads(node.aspen("secrets", "write", "auth/token/create", "ttl=1h", "--json"))["accessor"]
    script = f"aspen secrets write auth/token/revoke-accessor accessor={accessor}"
    assert listed_after(node, script) == [f"root on n1 revoked a token (accessor={accessor})"]


def test_the_use_of_a_link_is_listed(node):
    link = json.loads(node.aspen("account", "invite", "eva", "--json"))["link"]
    secret = link.rpartition("/")[2]
    node.server.write("auth/userpass/invitation/accept", username="eva", secret=secret, password=PASSWORD)
    assert node.sh("aspen changes --by eva").endswith("  set a password by a link\n")


def test_a_login_without_a_named_identity_writes_under_its_own_name(node):
    node.server.write("sys/policies/acl/all", policy=rule("*", "create", "update"))
    node.server.write("auth/userpass/users/pat", password=PASSWORD, token_policies="all")
    login = node.aspen("secrets", "write", "auth/userpass/login/pat", f"password={PASSWORD}", "--json")
    auth = json.loads(login)
    for path, body in (("secret/data/pats", {"data": {"a": "1"}}), ("identity/group", {"name": "pats"})):
        with closing(node.server.connect()) as connection:
            connection.request(
                "POST", f"/v1/{path}", json.dumps(body), {"X-Vault-Token": auth["client_token"]}
            )
            assert connection.getresponse().status == 200
    for name in ("userpass-pat", f"entity_{auth['entity_id'][:8]}"):
        assert node.sh(f"aspen changes --by {name}").count("userpass-pat on n1") == 2


def test_today_begins_at_midnight(node):
    node.sh("echo v > kv/early; aspen topic create early")
    pause(1)  # so that it is before the present second
    noon = f"TZ=NOON{time.gmtime().tm_hour - 12}"
    assert "kv/early" in node.sh(f"{noon} aspen changes kv --since today --until today")
    assert "topics/early" in node.sh(f"{noon} aspen audit search --since today")


@pytest.mark.parametrize("top", ["kv", "secrets/secret"])
def test_a_save_by_helix_is_one_change_that_can_be_undone(node, top):
    node.sh(f"mkdir {top}/hx; echo good > {top}/hx/db")
    node.sh(f"cd {top}/hx; mv db dbU77clA.bck; echo typo > db; rm dbU77clA.bck")
    lines = [json.loads(line) for line in node.aspen("changes", f"{top}/hx", "--json").splitlines()]
    assert [(line["action"], line["path"]) for line in lines[-2:]] == [
        ("created", f"{top}/hx/db"),
        ("changed", f"{top}/hx/db"),
    ]
    assert node.sh(f"{lines[-1]['undo']} >&2; cat {top}/hx/db") == "good\n"
