"""A printed path can be pasted, a wrong one gets advice, and a clone supplies its repository."""

import re

import pytest

from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.smart_http import Server
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount
SMALL_LOG = True
BY_LOGIN = "ASPEN_STATE_DIR=/nonexistent ASPEN_ADDRESS=$URL"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Cluster(1, network=Loopback(1)) as cluster:
        server = Server(cluster[1])
        cluster[1].options = server.options
        open_secrets(cluster.start())
        home = tmp_path_factory.mktemp("home")
        variables = f"M=$PWD; URL=https://localhost:{server.port}; export XDG_CONFIG_HOME={home}; cd {home}\n"
        cluster[1].sh(
            f"{variables}aspen secrets put secret/db pw=old; aspen kv put /z 1; aspen topic create jobs\n"
            "aspen forge create team/app; git init -q clone\n"
            "echo a long password | aspen account add ann --password-file -\n"
            f"echo a long password | aspen login $URL --user ann --ca-cert {server.certificate}"
        )
        yield cluster, variables


@pytest.fixture
def sh(site):
    cluster, variables = site
    cluster.extend()

    def run(script, code=0):
        text = cluster[1].sh(f"{variables}({script}) 2>&1 && echo -n 0 || echo -n $?")
        assert text[-1] == str(code), text
        return text[:-1]

    return run


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("secrets get secrets/secret/db", 0, "old"),
        ("secrets get -field=pw $M/secrets/secret/db", 0, "old"),
        ("secrets read secrets/secret/data/db", 0, "old"),
        ("secrets get secret/data/db", 1, "you may mean secret/db"),
        ("secrets rm $M/secrets/secret/db.d/pw", 1, "you may mean secret/db"),
        ("run --env secrets/secret/db -- printenv pw", 0, "old"),
        ("kv get $M/kv/%empty/z", 1, "you may mean /z"),
        ("kv rm keys//z", 1, "you may mean /z"),
        ("kv get secret/db", 1, "`aspen secrets get secret/db`"),
        ("kv ls secret/", 0, "`aspen secrets ls secret/`"),
        ("secrets guard kv/app/", 1, "you may mean app/"),
        ("secrets guard $M/kv/app/", 1, "you may mean app/"),
        ("changes keys//z", 0, "kv//z"),
        ("watch keys//z --count 1 2>&1 | (read started; aspen kv put /z 2; cat)", 0, "kv//z"),
        ("forge show $M/forge/team/app.git", 0, "0 branches"),
        ("repo view $URL/forge/team/app.git", 0, "0 branches"),
        ("forge delete --yes https://example.invalid/forge/team/app.git", 1, "a known URL of this cluster"),
        ("issue list forge/team/app", 1, "you may mean team/app"),
        ("topic show $M/topics/jobs", 0, "PARTITION"),
        ("read secret/db", 1, "`aspen secrets get secret/db`"),
        ("login $URL/invitation#userpass/ann/x", 1, "in a browser"),
        ("pr create -R team/app --title Fix", 2, "No branch is checked out"),
        ("kv allow ann app/", 2, "secrets allow USER keys/PREFIX/"),
        ("kv undo a", 2, "kv rollback KEY"),
        ("whoami", 0, "root (uid 0)"),
        ("account list", 0, "ann"),
    ],
)
def test_a_spelling_works_or_gets_its_likely_meaning(sh, line, code, text):
    assert text in sh(f"aspen {line}", code)


@pytest.mark.parametrize(
    ("line", "wrong", "right"),
    [
        ("secrets put secret/data/c pw=1", "secrets get secret/data/c", "secrets get secret/c"),
        ("forge create forge/d", "forge list | grep forge/d", "forge show d"),
    ],
)
def test_a_creation_in_the_wrong_tree_holds_and_prints_what_puts_it_right(sh, line, wrong, right):
    warning = sh(f"aspen {line}")
    sh(f"aspen {wrong}")
    sh(" && ".join([*re.findall("`(.*?)`", warning), f"aspen {right}"]))
    sh(f"aspen {wrong}", 1)


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("aspen kv put secret/a pw=1", "secrets put secret/a"),
        ("aspen kv put /secret/a pw=1", "secrets put secret/a"),
        ("aspen kv cas secrets/secret/a --absent pw=1", "secrets put secret/a"),
        ("echo then append secret/a pw=1 | aspen kv txn", "secrets put secret/a"),
        ("aspen kv put $M/secrets/secret/a pw=1", "secrets put secret/a"),
        ("aspen kv put 'kv/b c' 1", "kv put 'b c'"),
        ("aspen kv put $M/kv/b 1", "kv put b"),
        (
            "aspen secrets allow ann keys/ --write; BY_LOGIN aspen kv put secret/a pw=1",
            "secrets put secret/a",
        ),
    ],
)
def test_a_key_that_is_probably_a_mistake_is_refused_with_the_command_that_was_meant(sh, line, meant):
    before = sh("aspen kv ls")
    assert f"`aspen {meant} " in sh(line.replace("BY_LOGIN", BY_LOGIN), 1)
    assert sh("aspen kv ls") == before


@pytest.mark.parametrize("top", ["keys", "/secrets"])
def test_such_a_key_is_stored_once_its_folder_exists(sh, top):
    (mkdir,) = re.findall("`(mkdir .*?)`", sh(f"aspen kv put {top}/ssh 1", 1))
    assert sh(f"cd $M; {mkdir} && aspen kv put {top}/ssh 2 && aspen kv ls {top}/") == f"{top}/ssh\n"


def test_a_job_that_clears_its_folder_can_fill_it_again_unless_that_is_named_like_secrets():
    with Cluster(1, network=Loopback(1)) as cluster:  # its history would change the other tests' results
        node = cluster.start()[1]
        for top in ("keys", "secrets"):
            node.call("kv.txn", compares=[], then=[{"op": "put", "key": f"{top}/a".encode(), "value": b"1"}])
            node.aspen("kv", "delete", "--prefix", f"{top}/")
        node.aspen("kv", "put", "keys/a", "2")
        assert "not encrypted" in node.refused("kv", "put", "secrets/a", "2")


def test_a_hidden_engine_is_not_revealed_and_no_change_of_it_goes_elsewhere(sh):
    as_ann = "ASPEN_ADDRESS=$URL aspen secrets"

    def answers():
        return [
            sh(f"{as_ann} get secrets/secret/db"),
            sh(f"{as_ann} read sys/internal/ui/mounts/secrets/secret/db pasted=true"),
            sh(f"{as_ann} read sys/internal/ui/mounts/secrets/none pasted=true", 1),
        ]

    def refusals():
        return [sh(f"{as_ann} put secrets/secret/db pw=new", 1), sh(f"{as_ann} rm secrets/secret/db", 1)]

    sh("aspen secrets allow ann secrets/secret/db --write")
    without_engine = answers()
    assert "old" in without_engine[0]
    sh("aspen secrets write sys/mounts/secrets type=kv")
    try:
        assert answers() == without_engine
        refused = refusals()
        assert all("as in secret/db" in one for one in refused), refused
        assert "warning" not in sh("aspen secrets put secrets/secret/db pw=other")
        assert "old" in sh("aspen secrets get secret/db")
    finally:
        sh("aspen secrets delete sys/mounts/secrets")
    assert refusals() == refused


@pytest.mark.parametrize(("login", "name"), [("", "news"), (BY_LOGIN, "listed")], ids=["member", "login"])
def test_a_namesake_is_added_only_after_a_confirmation(sh, login, name):
    sh(f"aspen forge create of-{name} --writer listed; aspen account admin ann")
    try:
        assert "--same-person" in sh(f"{login} aspen account add {name}", 1)
        assert "--same-person" in sh(f"{login} aspen account add {name} --if-missing", 1)
        assert name not in sh("aspen account list")
        sh(f"{login} aspen account add {name} --same-person")
        assert "unchanged" in sh(f"{login} aspen account add {name} --if-missing")
    finally:
        sh("aspen account admin ann --remove")


def test_a_share_by_a_login_passes_the_hosts_of_an_account_only_on_request(sh):
    sh("aspen account add limited; aspen identity link limited unix:5611; aspen account admin ann")
    try:
        sh("aspen secrets allow 5611 secret/first --host elsewhere")
        assert "--identity" in sh(f"{BY_LOGIN} aspen secrets allow limited secret/db", 1)
        sh("aspen access check limited read secret/db", 1)
        sh(f"{BY_LOGIN} aspen secrets allow --identity limited secret/db")
        sh("aspen access check limited read secret/db")
    finally:
        sh("aspen account admin ann --remove")


def test_a_refusal_by_a_login_names_the_next_step(sh):
    assert "below ann/" in sh("ASPEN_ADDRESS=$URL aspen forge create demo", 1)


def test_a_login_warns_of_a_variable_that_overrides_its_ca_for_git(sh):
    login = "HOME=$PWD aspen login --status --git"
    assert "unset GIT_SSL_CAINFO" in sh(f"GIT_SSL_CAINFO=/other.pem {login}")
    assert "warning" not in sh(f"unset GIT_SSL_CAINFO; {login}")


@pytest.mark.parametrize("login", ["", "ASPEN_ADDRESS=$URL"])
def test_a_clone_supplies_its_repository_only_in_this_cluster(sh, login):
    def at(origin, line, code=0):
        return sh(f"cd clone && git config remote.origin.url {origin} && {login} aspen {line}", code)

    assert ("ann" if login else "root") in sh(f"{login} aspen whoami")
    at("$M/forge/team/app.git", "issue create --title Bug --body text")
    assert "Bug" in at("$URL/forge/team/app.git", "issue list")
    assert "Bug" in at("git@localhost:team/app.git", "issue view 1")
    at("aspen://team/app", "pr list", 2 if login else 0)
    at("$M/forge/team/app.git", "issue create team/app", 2)
    at("$M/forge/team/app.git", "forge delete --yes", 2)
    for other in ("git@example.invalid:team/app.git", "/elsewhere/forge/team/app.git"):
        assert "not known to be in the cluster" in at(other, "issue list", 2)


@pytest.mark.parametrize("name", ["root", "ann"])
def test_the_first_words_of_gh_take_the_current_branch_and_the_caller(sh, name):
    login = "export ASPEN_ADDRESS=$URL; " if name == "ann" else ""
    sh(
        f"aspen forge create gh/{name} --writer ann; git init -q -b main gh-{name}; cd gh-{name}\n"
        "git config user.name t; git config user.email t@example.org; git commit -q --allow-empty -m First\n"
        f"git remote add origin $M/forge/gh/{name}.git; git push -q origin main; git switch -q -c topic\n"
        "echo 1 > f; git add f; git commit -qm 'Add f'; git push -q origin topic\n"
        f"aspen issue create gh/{name} Other --as nobody"
    )
    repository = f"-R gh/{name}" if login else ""

    def pr(words, code=0):
        return sh(f"cd gh-{name}; {login}aspen pr {words} {repository}", code)

    assert "the branch topic has no open patch" in pr("view", 1)
    assert pr("create --fill").endswith("2\n")
    assert "patch 2: Add f" in pr("view")
    assert "Add f" in pr("list --author @me")
    assert "Add f" not in pr("list --assignee @me")
    assert f"patch 2: {name}" in pr("assign 2 @me")
    assert "Add f" in pr("list --assignee @me")
    assert "Missing argument" in pr("close", 2)
    assert "patch 2: merged" in pr("merge --squash")


def test_a_secret_is_printed_as_a_env_file_that_can_be_put_back(sh):
    sh("""aspen secrets put secret/shop/db 'A=it'"'"'s $5' B=2; aspen secrets put secret/shop/url 'U=${A}'""")
    sh("aspen secrets get secret/shop/db --env > db.env; aspen secrets put secret/copy --from-file db.env")
    assert sh("aspen secrets get secret/copy") == "A  it's $5\nB  2\n"
    assert "the field 'U' cannot be written" in sh("aspen secrets get secret/shop/url --env", 1)


def test_run_by_a_login_says_that_a_folder_is_no_secret(sh):
    sh("aspen secrets put secret/folder/db A=1; aspen secrets allow ann secret/folder/")
    run = "ASPEN_STATE_DIR=/nonexistent ASPEN_ADDRESS=$URL aspen run --env"
    assert sh(f"{run} secret/folder/db -- printenv A") == "1\n"
    assert "--env takes a single secret" in sh(f"{run} secret/folder/ -- true || true")
