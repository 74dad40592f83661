"""People get `aspen` from a member that `aspen setup` has made, and work with it as docs/laptop.md says."""

import html
import json
import re
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.forge.pijul import ROOT
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN, alive, read_pid
from tests.support.mount.sessions import pattern, read_page
from tests.support.portable.laptop import Laptop
from tests.support.portable.member import PASSWORD, Member
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount
SMALL_LOG = True
PAGE = read_page("docs/laptop.md")


@pytest.fixture(scope="module")
def member():
    with Cluster(1, network=Loopback(1)) as cluster:
        yield Member(cluster[1])


def line_on(page):
    return html.unescape(re.search('id="install">(.*)</pre>', page)[1])


def script_under(heading):
    return re.search(r"(?s)```sh\n(.*?)```", PAGE.split(f"\n## {heading}\n")[1])[1]


@contextmanager
def restarting_program(laptop):
    """Yields `aspen run` and the log in which each start of its program names itself and a child."""
    log = laptop.home / "starts"
    log.write_text("")
    (laptop.home / "watched").write_text("1")
    program = "sleep 600 & echo $DB_PASSWORD $$ $! >> starts; wait"
    command = [
        laptop.launcher,
        "run",
        "--env",
        "secret/app/db",
        "--watch",
        "watched",
        "--",
        "sh",
        "-c",
        program,
    ]
    with subprocess.Popen(command, env=laptop.environment, cwd=laptop.home, start_new_session=True) as run:
        try:
            assert wait_for(log.read_text)
            yield run, log
        finally:
            run.terminate()
            run.wait(DEADLINE_S)


def test_an_invited_person_gets_from_the_line_to_a_clone_a_secret_and_a_review(member, tmp_path):
    node, kim = member.node, Laptop(tmp_path)
    invitation = node.run(str(BIN / "aspen"), "account", "invite", "kim")
    assert b"python3" not in invitation.stdout  # scripts read these lines
    line = invitation.stderr.decode().splitlines()[-1].strip()
    link = re.search(r"\S+/invitation#\S+", invitation.stdout.decode())[0]
    passwords = dict.fromkeys(("new_password", "repeated_password"), PASSWORD)
    member.browse("/invitation/accept", password_link=link, action="without-factor", **passwords)
    node.aspen("forge", "create", "team/app", "--writer", "kim", "--writer", "root")
    node.aspen("secrets", "allow", "kim", "secret/app/")
    node.sh(f"""
        cd {node.base}; git init -qb main app; cd app
        git config user.name root; git config user.email root@example.org
        git commit -qm one --allow-empty; git checkout -qb fix; touch fix; git add fix; git commit -qm two
        git push -q {node.mountpoint}/forge/team/app.git main fix
    """)
    node.aspen("patch", "create", "team/app", "fix")

    assert "another fingerprint" in kim.refuses(line[:-64] + "0" * 64)
    assert not (tmp_path / ".local").exists()
    installing, working = re.findall(r"(?s)```console\n(.*?)```", PAGE.partition("\n## Install it")[2])[:2]
    shown = installing.partition("\n")[2].replace("/home/kim", str(tmp_path))
    shown = shown.replace("https://10.77.0.1:8200", member.url)
    assert re.fullmatch(pattern(shown), kim.says(f"{line} 2>&1", PASSWORD))
    for command, output in re.findall(r"(?m)^kim\$ (.*)\n((?:(?!kim\$ ).*\n)*)", working):
        typed = re.sub("https://[^/]+", member.url, command)
        assert re.fullmatch(pattern(output), kim.says(f"exec 2>&1; {typed}")), command

    member.browse("/sign-in", mount="userpass", username="kim", password=PASSWORD)
    assert line_on(member.browse("/account")) == line
    kim.says(script_under("Remove it").replace("https://10.77.0.1:8200", member.url))
    assert [*tmp_path.glob(".local/*/*"), *tmp_path.glob(".config/*/*")] == []
    assert member.url not in (tmp_path / ".gitconfig").read_text()


def test_the_page_of_an_invitation_has_the_line_too(member):
    adding = "account", "add", "eva", "--admin", "--password-file", "-"
    added = member.node.run(str(BIN / "aspen"), *adding, stdin=PASSWORD.encode())
    assert b"python3" not in added.stdout
    member.browse("/sign-in", mount="userpass", username="eva", password=PASSWORD)
    line = line_on(member.browse("/people", name="max"))
    assert line.replace("--user max", "--user eva") in added.stderr.decode()


def test_behind_a_proxy_of_the_same_name_the_line_has_no_fingerprint(member):
    member.node.aspen("account", "add", "pia", "--password-file", "-", stdin=PASSWORD.encode())
    member.browse("/sign-in", mount="userpass", username="pia", password=PASSWORD)
    line = line_on(member.browse("/account", "-H", "X-Forwarded-Proto: https"))
    assert line.endswith(f"{member.url} --user pia --git")


def test_a_view_of_the_line_is_not_audited_as_an_act_of_root(member):
    member.node.aspen("account", "add", "ida", "--password-file", "-", stdin=PASSWORD.encode())
    member.browse("/sign-in", mount="userpass", username="ida", password=PASSWORD)
    assert "--ca-fingerprint" in line_on(member.browse("/account"))
    trail = member.node.aspen("audit", "search", "--json")
    assert b"forge-account" in trail
    assert b"aspen-https/cert/ca" not in trail


def test_commands_work_on_simulated_macos(member, tmp_path):
    ann = member.admit("ann", tmp_path)
    ann.simulate_macos()
    ann.says("""
        aspen status; aspen whoami; aspen changes; aspen audit search ann; aspen access show ann
        echo 'a: 1' > a.yaml; aspen secrets put secret/mac --from-file a.yaml
        aspen kv put mac/env B=2; [ "$(aspen kv get mac/env -o /dev/stdout)" = B=2 ]
        aspen run --env secret/mac --env-key mac/env --check true -- sh -c '[ $a$B = 12 ]'
        aspen forge create ann/notes --pijul; aspen forge channel create ann/notes draft
        aspen forge channel list ann/notes | grep draft; aspen forge channel delete ann/notes draft --yes
        aspen forge create ann/app
    """)
    ann.says(f"git ls-remote {member.url}/forge/ann/app.git")
    (tmp_path / "change").write_bytes(ROOT.data)
    token = json.loads((tmp_path / ".config/aspenfs/logins.json").read_text())["logins"][member.url]["token"]
    pushing = f"{member.url}/forge/ann/notes/.pijul?apply={ROOT.hash}"
    ann.says(f"curl -fsS --cacert {member.authority} -u ann:{token} --data-binary @change '{pushing}'")
    assert ROOT.hash[:6] in ann.says(f"aspen forge channel unrecord ann/notes main {ROOT.hash}")
    assert "can reach the disk" in ann.says("EDITOR='sed -i s/1/3/' aspen secrets edit secret/mac 2>&1")
    ann.says("aspen secrets rollback secret/mac")
    assert ann.says("aspen secrets get secret/mac --field a") == "1\n"
    assert "run it on a member" in ann.refuses("aspen secrets opener add mac new.key")

    with restarting_program(ann) as (run, log):
        (tmp_path / "watched").write_text("22")
        assert wait_for(lambda: log.read_text().count("hunter2") == 2)
        assert not any(alive(int(pid)) for pid in log.read_text().split()[1:3])
        run.terminate()
        assert run.wait(DEADLINE_S) == -15
        assert not any(alive(int(pid)) for pid in log.read_text().split()[4:])


def test_an_update_uses_the_cluster_that_installed_it_and_spares_a_running_build(member, tmp_path):
    bob = member.admit("bob", tmp_path)
    (first,) = bob.installed_builds()
    with restarting_program(bob):
        bob.environment["ASPEN_ADDRESS"] = "https://localhost:1"
        (tmp_path / ".config/aspenfs").rename(tmp_path / "logins")
        assert f" from {member.url} as {bob.launcher}\n" in bob.says("aspen self-update 2>&1")
        assert bob.says("aspen self-update --json") == "{}\n"
        assert first in bob.installed_builds()
    bob.says("aspen self-update")
    assert first not in bob.installed_builds()

    newest = re.search(r"insert\(0, '(.*)'\)", bob.launcher.read_text())[1]
    source = Path(newest, "source.json")
    source.write_text(json.dumps({"address": member.url, "authority": ""}))
    assert "certificate verify failed" in bob.refuses("aspen self-update")


def test_a_job_runs_only_the_file_whose_digest_it_has(member, tmp_path):
    node, job = member.node, Laptop(tmp_path)
    node.aspen("secrets", "write", "sys/auth/approle", "type=approle")
    policy = b'path "secret/data/app/*" { capabilities = ["read"] }'
    node.aspen("secrets", "policy", "put", "ci", "-", stdin=policy)
    node.aspen("secrets", "write", "auth/approle/role/ci", "token_policies=ci")
    node.aspen("secrets", "write", "auth/approle/role/ci/role-id", "role_id=ci")
    node.aspen("secrets", "write", "auth/approle/role/ci/custom-secret-id", "secret_id=open-sesame")
    job.environment["CI_SECRET_ID"] = "open-sesame"
    job.says(f"cp {member.authority} ca.pem; ln -s /usr/bin/printenv deploy")
    recipe = script_under("Use it in a CI job").replace("https://10.77.0.1:8200", member.url)

    assert "did NOT match" in job.refuses(recipe.replace("DIGEST", "0" * 64))
    assert not (tmp_path / ".config").exists()
    digest = job.says("sha256sum aspen.pyz").split()[0]
    node.aspen("restart")  # which builds the file anew
    node.pid = read_pid(node.state / "daemon.pid")
    assert "DB_PASSWORD=hunter2\n" in job.says(recipe.replace("DIGEST", digest))


def test_the_archive_itself_runs_a_worker_over_https(member, tmp_path):
    laptop = member.admit("eve", tmp_path)
    member.node.aspen("topic", "create", "jobs", "--queue")
    member.node.aspen("topic", "group", "create", "jobs", "g")
    laptop.says(f"curl -fsS --cacert {member.authority} -O {member.url}/aspen/aspen.pyz")
    laptop.says("seq 3 | aspen topic publish jobs")
    assert laptop.says("python3 aspen.pyz topic consume jobs -g g --exec cat") == "123"
