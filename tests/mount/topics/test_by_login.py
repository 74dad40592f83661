"""`aspen topic publish` and `consume` from the portable `aspen`, on a host without a mount."""

import json
import os
import random
import re
import subprocess

import pytest

from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import ROOT, alive
from tests.support.mount.networks import free_port
from tests.support.topics.worker_site import WorkerSite
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount
SMALL_LOG = True
RECORD = """--exec 'echo "$(cat)" >> done'"""


@pytest.fixture(scope="module")
def started_site():
    with Cluster(3, network=Loopback(3)) as cluster:
        yield WorkerSite(cluster)


@pytest.fixture
def site(started_site):
    started_site.cluster.extend()
    return started_site


def make_topic(site, name, group_options=""):
    site.aspen(f"topic create {name} {'' if 'partitioned' in group_options else '--queue'}")
    site.aspen(f"topic group create {name} g {group_options}")


def token_of(host):
    [login] = json.loads(host.read(".config/aspenfs/logins.json"))["logins"].values()
    return login["token"]


def test_messages_keep_their_bytes_and_a_batch_fits_whatever_they_hold(site, tmp_path):
    host = site.host(tmp_path)
    make_topic(site, "bytes")
    large = random.Random(1).randbytes(1 << 20).replace(b"\0", b"\1")
    records = [b"\xff\n", large, large, large, *[b"\1" * 900] * 1000]
    (tmp_path / "records").write_bytes(b"\0".join(records) + b"\0")
    headers = " ".join(f"--header h{number}=v" for number in range(32))
    host.says(f"aspen topic publish bytes -0 {headers} < records")
    host.says("aspen topic consume bytes -g g -0 > received; cmp records received")

    publishing = "aspen topic publish bytes job --key tea --header a=é --producer p"
    assert json.loads(host.says(f"{publishing} --json")) == {
        "partition": 0,
        "offset": 1004,
        "repeated": False,
    }
    assert "skipped 1 of 1" in host.run(publishing).stderr
    assert "--exec" in host.run("aspen topic consume bytes -g g | cat").stderr
    site.aspen("topic create plain")
    host.says("aspen topic publish plain a --producer p")
    assert "different message" in host.run("aspen topic publish plain b --producer p").stderr
    job = "echo $(cat) $ASPEN_KEY $ASPEN_HEADER_A $ASPEN_ATTEMPT; [ $ASPEN_ATTEMPT = 2 ]"
    consuming = f"aspen topic consume bytes -g g --retry-delay 10ms --exec '{job}'"
    assert host.says(consuming) == "job tea é 1\njob tea é 2\n"


def test_what_a_login_cannot_do_is_refused_with_the_next_step(site, tmp_path):
    host = site.host(tmp_path)
    make_topic(site, "refusals", "--mode partitioned")
    for line, words in [
        ("aspen topic consume refusals", "specify --group"),
        ("aspen topic consume refusals -g typo -n 1", "cannot create topics or groups"),
        ("aspen topic consume refusals -g g -n 1", "is partitioned"),
        ("aspen topic consume refusals -g g -n 2", "wait in a pipe"),
        ("aspen topic publish missing job", "no topic"),
        ("aspen topic publish a/../b job", "is not a valid topic name"),
        ("head -c 1048577 /dev/zero | aspen topic publish refusals --file -", "cannot exceed 1 MiB"),
        ("aspen topic create other", "run it on a member"),
    ]:
        assert words in host.refuses(line), line
    assert site.aspen("topic consume refusals") == ""


def test_the_nightly_job_of_two_uids_and_a_login_runs_once(site, tmp_path):
    host = site.host(tmp_path)
    site.aspen("topic create nightly --queue --publisher * --consumer *")
    site.aspen("topic group create nightly hosts")
    page = (ROOT / "docs/topics.md").read_text()
    nightly = "\n".join(re.findall(r"(?m)^> +(aspen topic \w+ nightly .*)", page))
    outputs = []
    for uid, node in zip((60997, 60998), site.cluster.living, strict=False):
        ids = {"user": uid, "group": uid, "extra_groups": []}
        environment = {**os.environ, **node.environment}
        script = f"exec 2>&1\n{nightly}"  # cron mails both outputs
        outputs.append(
            subprocess.check_output(script, shell=True, text=True, cwd="/", env=environment, **ids)
        )
    assert [*outputs, host.says(script)] == ["running the backup\n", "", ""]

    site.aspen("topic publish nightly a b c --producer mixed")
    publishing = ["aspen", "topic", "publish", "nightly", "x", "b", "z", "--producer", "mixed", "--json"]
    lines = subprocess.check_output(publishing, cwd="/", env=environment, **ids).splitlines()
    assert [json.loads(line)["repeated"] for line in lines] == [False, True, False]


def test_a_burst_takes_over_from_a_dead_worker_and_reports_a_failing_job(site, tmp_path):
    host = site.host(tmp_path)
    make_topic(site, "burst", "--timeout 3s")
    site.aspen("topic publish burst later --delay 7d")
    site.aspen("topic publish burst first")
    burst = "aspen topic consume burst -g g --burst"
    with host.running(f"{burst} --exec 'echo > started; sleep 1000'") as dying:
        assert wait_for(lambda: host.read("started"), DEADLINE_S)
        site.aspen("topic publish burst other")
        with host.running(f"{burst} --workers 2 {RECORD}") as waiting:
            assert wait_for(lambda: host.read("done"), DEADLINE_S)
            dying.kill()
            assert waiting.wait(DEADLINE_S) == 0
    assert sorted(host.read("done").split()) == ["first", "other"]

    site.aspen("topic publish burst second")
    failed = host.run(f"{burst} --retry-delay 1h --exec false")
    assert (failed.returncode, "has failing jobs (1)" in failed.stderr) == (1, True)
    with host.running("aspen topic consume burst -g g --exec true"):
        assert wait_for(lambda: "messages of group g (2)" in host.read("log"), DEADLINE_S)
    listing, retry, _ = re.findall("`aspen (.*?)`", failed.stderr)
    assert "exit code 1" in site.aspen(listing)
    site.aspen(retry)
    assert site.aspen("topic consume burst -g g --burst --count 9 --exec cat") == "second"
    assert "mutually exclusive" in host.refuses(f"{burst} --follow")


def test_on_macos_a_long_job_stays_reserved_and_ends_with_its_worker(site, tmp_path):
    host = site.host(tmp_path)
    host.simulate_macos()
    make_topic(site, "long", "--timeout 3s")
    host.says("aspen topic publish long 7")
    job = "echo $ASPEN_ATTEMPT $$ >> starts; sleep $(cat)"
    host.says(f"aspen topic consume long -g g --workers 2 --exec '{job}'")
    assert [line.split()[0] for line in host.read("starts").splitlines()] == ["1"]

    host.says("rm starts; aspen topic publish long 600")
    with host.running(f"aspen topic consume long -g g --exec '{job}'") as worker:
        assert wait_for(lambda: host.read("starts"))
        worker.kill()
        assert wait_for(lambda: not alive(int(host.read("starts").split()[1])))


def test_a_worker_logs_in_again_when_its_token_ends_until_its_role_is_deleted(site, tmp_path):
    host = site.host(tmp_path, "token_ttl=4s token_max_ttl=4s")
    make_topic(site, "tokens")
    with host.running(f"aspen topic consume tokens -g g --follow --workers 2 {RECORD}") as worker:
        tokens = set()

        def has_had_three_tokens():
            assert worker.poll() is None, host.read("log")
            tokens.add(token_of(host))
            return len(tokens) == 3

        assert wait_for(has_had_three_tokens)
        host.says("aspen topic publish tokens late")
        assert wait_for(lambda: host.read("done") == "late\n")
        assert host.read("log") == ""
        assert host.read("secret-id").strip() not in host.read(".config/aspenfs/logins.json")
        site.aspen(f"secrets delete auth/approle/role/{tmp_path.name}")
        assert worker.wait(DEADLINE_S) == 1
    assert "logging in again failed" in host.read("log")


@pytest.mark.parametrize("proof", ["--proof-file secret-id", "< secret-id"])
def test_a_worker_stops_after_a_logout_and_warns_if_it_cannot_log_in_again(site, tmp_path, proof):
    host = site.host(tmp_path, proof=proof)
    make_topic(site, name := tmp_path.name)
    host.says(f"aspen topic publish {name} first")
    with host.running(f"aspen topic consume {name} -g g --follow {RECORD}") as worker:
        assert wait_for(lambda: host.read("done"))
        host.says("aspen logout")
        assert worker.wait(DEADLINE_S) == 1
    assert ("will stop when its token expires" in host.read("log")) == proof.startswith("<")
    assert "run `aspen login" in host.read("log")


def test_the_audit_trail_counts_a_workers_verdicts_also_over_a_restart(site, tmp_path):
    host = site.host(tmp_path)
    make_topic(site, "counted")
    host.says("seq 20 | aspen topic publish counted; aspen topic consume counted -g g --exec true")
    site.cluster[1].restart()
    lines = site.aspen("audit search topics/counted/groups/g/ack --json").splitlines()
    assert sorted(json.loads(line).get("count", 1) for line in lines) == [1, 19]
    site.aspen("audit verify")


def test_the_manuals_worker_outlasts_its_token_and_a_member_that_does_not_answer(site, tmp_path):
    host = site.host(tmp_path, "token_ttl=5s")
    site.aspen("topic create mail --queue")
    site.aspen("topic group create mail send")
    section = (ROOT / "docs/topics.md").read_text().partition("## Write a worker in plain HTTP")[2]
    (tmp_path / "worker.py").write_text(re.search("(?s)```python\n(.*?)```", section)[1])
    role_id = site.aspen(f"secrets read auth/approle/role/{tmp_path.name}/role-id --field role_id")
    host.environment |= {"ROLE_ID": role_id.strip(), "SECRET_ID": host.read("secret-id").strip()}
    with host.running(f"python3 worker.py http://127.0.0.1:{free_port()} {site.urls[2]} > done"):
        assert wait_for(lambda: "403" in host.read("log")), host.read("log")
        host.says(r"printf '\377\nann\n' | aspen topic publish mail")
        assert wait_for(lambda: host.read("done") == "sending ann\n")
        assert wait_for(lambda: site.aspen("topic jobs mail send --json").count("\n") == 1)
    assert json.loads(site.aspen("topic jobs mail send --json"))["reason"] == "UnicodeDecodeError"


@pytest.mark.parametrize("fault", ["pause", "kill"])
def test_a_producer_and_a_worker_go_on_when_their_member_is_lost(site, tmp_path, fault):
    lost = site.cluster.wait_leader()
    host = site.host(tmp_path, member=lost.number)
    make_topic(site, fault, "--timeout 5s")
    script = "echo 1; until [ -e lost ]; do sleep 0.1; done; seq 2 5"
    (tmp_path / "produce").write_text(f"({script}) | aspen --timeout 15 topic publish {fault} --key k")
    with (
        host.running(f"aspen topic consume {fault} -g g --follow {RECORD}") as worker,
        host.running("sh produce") as producer,
    ):
        assert wait_for(lambda: host.read("done"))
        getattr(lost, fault)()
        (tmp_path / "lost").touch()
        assert producer.wait(2 * DEADLINE_S) == 0, host.read("log")
        assert wait_for(lambda: "5" in host.read("done"), 2 * DEADLINE_S), host.read("log")
        worker.terminate()
        assert worker.wait(DEADLINE_S) == 0
    assert list(dict.fromkeys(host.read("done").split())) == list("12345")
    assert site.aspen(f"topic consume {fault}").split() == list("12345")
    site.cluster.revive()
    open_secrets(site.cluster)
