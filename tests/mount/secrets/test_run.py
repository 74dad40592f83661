"""`aspen run` and `aspen secrets` as a user who is not root, on a member and on a client.

No mount has the option `inotify`. The programs append what they see to a log.
"""

import fcntl
import json
import os
import signal
import subprocess
from contextlib import closing, nullcontext, suppress
from types import SimpleNamespace

import pytest

from aspenfs.console.output import Failure
from aspenfs.features.secrets.cli.run.inputs import InputState
from aspenfs.features.secrets.cli.run.turns import Turns
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN, alive
from tests.support.mount.networks import ProxyNetwork
from tests.support.waiting import DEADLINE_S, pause, wait_for

SMALL_LOG = True
NOBODY = 65534
AS_NOBODY = {"user": NOBODY, "group": NOBODY, "extra_groups": [], "cwd": "/"}
SERVICE = 'trap "echo HUP" HUP; echo "start $A $$"; while :; do sleep 0.1; done'


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, network=ProxyNetwork(1)) as cluster:
        open_secrets(cluster.start())
        cluster[1].aspen("secrets", "allow", str(NOBODY), "secret/app/", "--write")
        cluster[1].aspen("secrets", "put", "secret/closed", "A=closed")
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    line = make_export(cluster[1], "app", "kv", "secrets/secret/app:ro")
    with closing(ClientHost(1, cluster[1].network, f"uid={NOBODY},hard")) as host:
        yield host.attach(line)


@pytest.fixture
def member(cluster):
    cluster.extend()
    open_secrets(cluster)
    return cluster[1]


def put(member, name, **fields):
    member.call("secrets.request", operation="update", path=f"secret/data/app/{name}", data={"data": fields})


def aspen(node, *words):
    options = {"env": node.environment, "timeout": DEADLINE_S, **AS_NOBODY}
    return subprocess.run([BIN / "aspen", *words], capture_output=True, text=True, **options)


def records(member):
    """Returns the user's records in the trail of secrets, without what differs between two requests."""
    found = member.aspen("audit", "search", "nobody", "-n0", "--json").splitlines()
    names = "operation", "path", "result", "uid", "gid", "caller", "entity", "version"
    return [{name: one.get(name) for name in names} for one in map(json.loads, found)]


class Running:
    def __init__(self, node, log, words):
        self._log = log
        with log.open("ab") as file:
            options = {"env": node.environment, "stdout": file, "stderr": file, **AS_NOBODY}
            self.process = subprocess.Popen([BIN / "aspen", "run", *words], start_new_session=True, **options)

    def lines(self, text):
        return [line for line in self._log.read_text().splitlines() if text in line]

    def wait(self, text, count=1):
        """Waits for that many lines with the text, and returns the last word of the last one."""
        assert wait_for(lambda: len(self.lines(text)) >= count), self._log.read_text()
        return self.lines(text)[-1].split()[-1]


@pytest.fixture
def start(tmp_path):
    started = []

    def start(node, *options, script=SERVICE):
        started.append(Running(node, tmp_path / str(len(started)), [*options, "--", "sh", "-c", script]))
        return started[-1]

    yield start
    for one in started:
        with suppress(ProcessLookupError):
            os.killpg(one.process.pid, signal.SIGKILL)
        one.process.wait()


# --- aspen secrets ---


def test_a_user_runs_the_commands_with_the_rights_and_records_of_the_files(member):
    assert aspen(member, "secrets", "put", "secret/app/own", "value=one").stdout == "version 1\n"
    assert aspen(member, "secrets", "get", "secret/app/own", "--field", "value").stdout == "one\n"
    subprocess.run(["cat", member.mountpoint / "secrets/secret/app/own"], check=True, **AS_NOBODY)
    by_command, by_file = records(member)[-2:]
    assert by_command == by_file
    assert (by_file["uid"], by_file["operation"], by_file["result"]) == (NOBODY, "read", "ok")
    assert "own" in aspen(member, "secrets", "ls", "secret/app").stdout.split()
    assert aspen(member, "secrets", "status").stdout == "open\n"
    assert aspen(member, "secrets", "rm", "secret/app/own").returncode == 0
    assert "deleted" in aspen(member, "secrets", "history", "secret/app/own").stdout
    assert aspen(member, "secrets", "ls", "secret").stdout == "app/\n"  # only the way to its grant
    for words in ("get", "secret/closed"), ("put", "secret/closed", "A=b"), ("ls", "secret/closed"):
        assert "permission denied" in aspen(member, "secrets", *words).stderr
        refused = records(member)[-2 if words[0] == "ls" else -1]  # ls then asks for the way
        assert refused["result"] == "AccessDenied"


def test_no_policy_lets_a_user_administer_through_the_socket(member):
    rules = 'path "*" { capabilities = ["create", "read", "update", "list", "sudo"] }'
    member.aspen("secrets", "policy", "put", "all", "-", stdin=rules.encode())
    member.aspen("secrets", "write", "auth/unix/users/all", f"uid={NOBODY}", "policies=all")
    try:
        assert aspen(member, "secrets", "get", "secret/closed").returncode == 0
        for words in ["init"], ["seal"], ["write", "/auth/token/create"], ["list", "identity/entity/name"]:
            assert "only root" in aspen(member, "secrets", *words).stderr
    finally:
        member.aspen("secrets", "delete", "auth/unix/users/all")


# --- aspen run ---


def test_the_program_replaces_the_command_and_has_the_fields_as_they_are(member, start):
    odd = {"api-key": 'it\'s "$x"\n`\\', "N": [1], "A": "first", "ä.b": ""}
    put(member, "one", **odd)
    put(member, "two", A="second")
    member.aspen("secrets", "put", "secret/app/two/below", "C=ignored")
    options = "--env", "secret/app/one", "--env", "secret/app/two", "--env", "B=secret/app/one.d/api-key"
    shown = aspen(member, "run", *options, "env", "-0").stdout.split("\0")[:-1]
    wanted = odd | {"N": "[1]", "A": "second", "B": odd["api-key"]} | member.environment
    assert dict(one.split("=", 1) for one in shown).items() >= wanted.items()
    running = start(member, *options, script='grep ^Sig[BI] /proc/self/status; echo "start $$"; exit 7')
    assert running.process.wait(DEADLINE_S) == 7
    assert int(running.wait("start")) == running.process.pid
    plain = subprocess.check_output(["sh", "-c", "grep ^Sig[BI] /proc/self/status"], text=True)
    assert running.lines("Sig") == plain.splitlines()


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("--env secret/closed true", 125, "no policy"),
        ("--env-file secret/closed true", 125, "no policy"),
        ("--env-file secret/app/fine true", 125, "use --env /"),
        ("--env-file {kv}/setting true", 125, "line 1"),
        ("--env {kv}/setting true", 125, "has no fields"),
        ("--env A={kv}/setting true", 125, "would get the newline"),
        ("--env-file /dev/stdin true", 125, "use a regular file"),
        ("--env secret/app/nul true", 125, "'A' of"),
        ("--env secret/app/name true", 125, "not a valid variable name"),
        ("--env secret/app/fine --check false true", 125, "--check command failed"),
        ("--env secret/app/fine --turns {kv}/turns true", 2, "needs --restart"),
        ("--env secret/app/fine --signal TERM --turns {kv}/turns true", 2, "each turn would fail"),
        ("--env secret/app/fine --restart --turns /tmp/turns true", 125, "not on a mount"),
        ("--env secret/app/fine --restart --turns {kv}/turns true", 125, "cannot be written"),
        (
            "--env secret/app/fine --restart --turns {kv}/setting true",
            125,
            "other content",
        ),
        ("--watch {kv} --turns {kv}/turns true", 125, "is watched"),
        ("--env secret/app/fine /nothing", 127, "cannot run"),
        ("--env secret/app/fine --restart /etc/passwd", 126, "cannot run"),
        ("--env secret/app/fine --restart false", 1, ""),
    ],
)
def test_each_failure_has_its_exit_code_and_shows_no_value(member, words, code, text):
    put(member, "nul", A="hunter2\0")
    put(member, "name", **{"A=B": "hunter2"})
    put(member, "fine", A="hunter2")
    member.sh("echo hunter2 > kv/setting; chmod 666 kv/setting")
    done = aspen(member, "run", *words.format(kv=member.mountpoint / "kv").split())
    assert (done.returncode, text in done.stderr, "hunter2" in done.stderr) == (code, True, False)


@pytest.mark.parametrize("place", ["member", "client"])
def test_a_program_follows_its_secret_and_outlasts_a_seal_and_a_deletion(member, start, place, request):
    node, name = request.getfixturevalue(place), f"secret/app/{place}"
    given = name if node is member else f"{node.mountpoint}/secrets/{name}"
    put(member, place, A="hunter1")
    member.aspen("secrets", "seal")
    running = start(node, "--env", given, "--restart", script=f"sleep 999 & echo left $!; {SERVICE}")
    assert aspen(node, "--timeout=1", "run", "--env", given, "--timeout=0", "true").returncode == 124
    if node is member:  # a call on a hard client waits by itself
        running.wait("sealed; waiting")
    open_secrets(request.getfixturevalue("cluster"))
    first, left = int(running.wait("start hunter1")), int(running.wait("left"))
    assert b"hunter1" not in subprocess.check_output(
        ["ps", "-o", "args", "-ww", "-s", str(running.process.pid)]
    )
    member.aspen("secrets", "rm", name)
    running.wait("keeps running")
    assert alive(first)
    put(member, place, A="hunter2")
    second = int(running.wait("start hunter2"))
    assert not alive(first)
    assert not alive(left)
    running.process.terminate()
    assert running.process.wait(DEADLINE_S) == -signal.SIGTERM
    assert not alive(second)


def test_polls_leave_no_record_and_files_get_the_signal(member, start):
    put(member, "both", A="one")
    member.sh("mkdir kv/conf; echo 1 | tee kv/conf/cert kv/conf/key; touch -d @0 kv/conf/*")
    options = (
        "--env",
        "secret/app/both",
        "--watch",
        member.mountpoint / "kv/conf",
        "--restart",
        "--signal=hup",
    )
    running = start(member, *options)
    running.wait("start one")
    before = records(member)
    pause(2.5)
    member.sh("echo 2 > kv/conf/key; touch -d @0 kv/conf/key")
    running.wait("HUP", 2)  # the announcement, and the program's line
    assert records(member) == before
    put(member, "both", A="two")
    pid = int(running.wait("start two"))
    assert (len(running.lines("start ")), len(running.lines("HUP"))) == (2, 2)
    running.process.kill()
    assert wait_for(lambda: not alive(pid))


def test_signals_and_the_exit_pass_while_the_mount_does_not_answer(member, client, start):
    put(member, "stuck", A="one")
    file = client.mountpoint / "secrets/secret/app/stuck"
    running = start(client, "--env", file, "--restart")
    pid = int(running.wait("start one"))
    member.pause()
    try:
        pause(1.5)  # for the next poll to begin
        running.process.send_signal(signal.SIGHUP)
        running.wait("HUP")
        os.kill(pid, signal.SIGUSR1)
        assert running.process.wait(DEADLINE_S) == -signal.SIGUSR1
        assert aspen(client, "run", "--timeout", "100ms", "--env", file, "true").returncode == 124
    finally:
        member.resume()


def test_a_stop_during_a_restart_starts_nothing_and_a_stubborn_program_is_killed(member, start):
    put(member, "stubborn", A="one")
    options, script = ("--env", "secret/app/stubborn", "--restart"), f'trap "echo TERM" TERM; {SERVICE}'
    killed = start(member, *options, "--grace", "100ms", script=script)
    stopped = start(member, *options, "--grace", "1h", script=script)
    pid, _ = int(stopped.wait("start one")), killed.wait("start one")
    put(member, "stubborn", A="two")
    killed.wait("start two")
    stopped.wait("TERM")
    stopped.process.terminate()
    stopped.wait("TERM", 2)
    os.kill(pid, signal.SIGKILL)
    assert stopped.process.wait(DEADLINE_S) == -signal.SIGKILL
    assert not stopped.lines("start two")


@pytest.mark.parametrize("place", ["member", "client"])
def test_a_password_with_a_newline_is_refused_and_later_held_back(member, start, place, request):
    node, name = request.getfixturevalue(place), f"secret/app/echoed-{place}"
    option = f"PW={node.mountpoint}/secrets/{name}"
    member.sh(f"mkdir -p secrets/secret/app; echo hush > secrets/{name}")
    refused = aspen(node, "run", "--env", option, "echo", "started")
    assert (refused.returncode, refused.stdout, "hush" in refused.stderr) == (125, "", False)
    assert aspen(node, "run", "--env", f"{option}.d/value", "true").returncode == 125
    member.sh(f"PATH={BIN}:$PATH; {refused.stderr.splitlines()[2]}")
    script = 'echo "length ${#PW}"; exec sleep infinity'
    running = start(node, "--env", option, "--restart", script=script)
    running.wait("length 4")
    member.sh(f"echo hushed > secrets/{name}")
    running.wait("would get the newline")
    member.sh(f"printf hushed > secrets/{name}")
    running.wait("length 6")
    assert running.lines("length") == ["length 4", "length 6"]
    assert not running.lines("hush")


def test_the_printed_command_keeps_a_newline_as_a_field(member):
    member.sh("mkdir -p secrets/secret/app; echo hush > secrets/secret/app/kept")
    refused = aspen(member, "run", "--env", "PW=secret/app/kept", "true")
    *_, advice, command = refused.stderr.splitlines()
    member.sh(f"PATH={BIN}:$PATH; {command}; ! {command}")
    assert aspen(member, "run", "--env", "PW=secret/app/kept", "true").returncode == 125
    done = aspen(member, "run", "--env", advice.split()[-2], "printenv", "PW")
    assert (done.stdout, done.stderr) == ("hush\n\n", "")


def test_no_bad_change_reaches_the_program(member, start):
    put(member, "checked", A="one")
    put(member, "folder/file", B="one")
    member.sh("mkdir kv/web; cd kv/web; echo 1 > conf; install -m 600 conf notes; mkdir -m 700 private")
    web, folder = member.mountpoint / "kv/web", member.mountpoint / "secrets/secret/app/folder"
    assert aspen(member, "run", "--watch", web, "--watch", web / "notes", "true").returncode == 125
    options = "--env", "secret/app/checked", "--watch", web, "--watch", folder
    running = start(member, *options, "--check", "echo checking $A; test $A != wrong")
    running.wait("start one")
    put(member, "checked", A="wrong")
    running.wait("--check command failed")
    (folder / "file").write_text('{"B": "two",')
    running.wait("file has lost all its fields")
    (web / "conf").chmod(0o600)
    put(member, "checked", A="two")
    put(member, "folder/file", B="two")
    running.wait("conf: Permission denied; the program keeps running")
    (web / "conf").chmod(0o644)
    running.wait("start two")
    assert running.lines("checking") == ["checking one", "checking wrong", "checking two"]
    assert (len(running.lines("start ")), len(running.lines("skipped"))) == (2, 2)


def test_hosts_take_turns_and_a_failure_holds_the_others_until_the_next_change(member, client, start):
    put(member, "turns", A="one")
    # That all hosts start after an old failure must not let them skip their turns.
    member.sh(f"echo the turn of a lost host > kv/app.turns; chown {NOBODY} kv/app.turns")
    script = 'echo "start $A $(date +%s.%N)"; test $A != wrong && exec sleep 999'

    def host(node):
        secret, turns = node.mountpoint / "secrets/secret/app/turns", node.mountpoint / "kv/app.turns"
        return start(node, "--env", secret, "--restart", "--turns", turns, "--min-uptime=3s", script=script)

    hosts = [host(node) for node in (member, client, member)]
    for one in hosts:
        one.wait("start one")
    put(member, "turns", A="wrong")
    assert wait_for(lambda: any(one.process.poll() == 1 for one in hosts))
    others = [one for one in hosts if one.process.poll() is None]
    put(member, "turns", A="wrong")  # the same values are no change
    for one in others:
        one.wait("has failed: store other values")
    pause(2.5)
    put(member, "turns", A="two")
    first_s, second_s = sorted(float(one.wait("start two")) for one in others)
    assert second_s - first_s > 3
    assert not any(one.lines("start wrong") for one in others)


@pytest.mark.parametrize("tree", ["kv", "files"])
@pytest.mark.parametrize("was_applied", [False, True])
def test_a_host_that_dies_in_its_turn_holds_the_others_only_if_it_has_applied_the_change(
    member, monkeypatch, tree, was_applied
):
    monkeypatch.setattr("aspenfs.features.secrets.cli.run.turns._NOTICE_S", 0)
    path = f"{member.mountpoint}/{tree}/{was_applied}.turns"
    dying = Turns(path)
    dying.take(InputState)
    dying.announce()
    other = Turns(path)
    other.observe(InputState)
    with pytest.raises(Failure, match="waiting for"):
        other.take(InputState)
    if was_applied:
        dying.begin_trial()
    dying._unlock()  # as the end of its process does
    with open(path) as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # waits for that release
        fcntl.flock(file, fcntl.LOCK_UN)
    with pytest.raises(Failure, match="has failed") if was_applied else nullcontext():
        other.take(InputState)
    other.end()


def test_a_start_reports_a_failure_and_does_not_end_it(member, start):
    put(member, "retried", A="one")
    member.sh("echo the turn of a lost host > files/turns; chmod 666 files/turns")
    file = member.mountpoint / "files/turns"
    running = start(member, "--env", "secret/app/retried", "--restart", "--turns", file, "--min-uptime=0")
    running.wait("start one")
    pause(3)
    assert file.read_text()
    assert running.lines("a lost host has not succeeded")
    put(member, "retried", A="two")
    running.wait("start two")


def test_a_signalled_program_that_never_reports_readiness_ends_its_turn(member, start):
    put(member, "silent", A="one")
    member.sh(f"install -o {NOBODY} /dev/null kv/silent.turns")
    file = member.mountpoint / "kv/silent.turns"
    unit = SimpleNamespace(environment={**member.environment, "NOTIFY_SOCKET": "/nothing"})
    running = start(unit, "--env", "secret/app/silent", "--signal=HUP", "--turns", file, "--min-uptime=0")
    running.wait("start one")
    file.chmod(0o444)
    put(member, "silent", A="two")
    running.wait("silent.turns: Permission denied")
    file.chmod(0o644)
    running.wait("sending SIGHUP")
    assert wait_for(lambda: not file.read_text())


def test_env_files_of_all_trees_are_read_and_followed(member, start):
    put(member, "strongest", D="field")
    put(member, "app.env", value="P=one\nA=${P}-url\nD=file\n")
    member.sh(
        "printf 'A=weak\nB=key' > kv/app.env; echo C=file > files/app.env; chmod 644 kv/app.env files/app.env"
    )
    relative = (member.mountpoint / "files/app.env").relative_to("/")
    files = [
        f"--env-file={one}" for one in (member.mountpoint / "kv/app.env", relative, "secret/app/app.env")
    ]
    script = "echo $A $B $C $D; exec sleep 999"
    running = start(member, "--env=secret/app/strongest", *files, "--restart", script=script)
    running.wait("one-url key file field")
    member.sh("sed -i s/one/two/ secrets/secret/app/app.env")
    running.wait("two-url key file field")


def test_a_signal_that_cannot_deliver_variables_is_reported_at_the_start_and_at_a_change(member, start):
    put(member, "signalled", A="one")
    ways = ["--signal=HUP"], ["--signal=TERM"], ["--signal=HUP", "--restart"]
    stale, ended, restarted = (start(member, "--env", "secret/app/signalled", *way) for way in ways)
    for one in stale, ended, restarted:
        one.wait("start one")
    assert len(stale.lines("add --restart")) == 1
    put(member, "signalled", A="two")
    stale.wait("add --restart", 2)
    restarted.wait("start two")
    ended.process.wait(DEADLINE_S)
    assert ended.lines("--restart") == restarted.lines("--restart") == []
