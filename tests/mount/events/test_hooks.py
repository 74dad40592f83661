"""Hooks on one mount: their files, each handler, and what an operator does when they fail."""

import base64
import hmac
import json
import subprocess
import zlib
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import pytest
import trio

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.cluster.peers import ca, tickets
from aspenfs.features.events.core.envelope import StreamEvent
from aspenfs.features.hooks.core import declaration
from aspenfs.features.hooks.core.declaration import FILE_BYTES_MAX
from aspenfs.features.hooks.core.delivery import HookDelivery
from aspenfs.features.hooks.service import forward
from aspenfs.host.installation import installed
from tests.support.events.hooking import receiving
from tests.support.forge.gits import make
from tests.support.mount.commanding import expect
from tests.support.mount.mounting import Mount, alive
from tests.support.mount.networks import free_port
from tests.support.waiting import DEADLINE_S, wait_for

SHELL = '[[exec]]\nprogram = "/bin/sh"\nany_arguments = true\nuser = "root"\n'
TEXT = 'events = ["kv.write"]\nexec.command = ["/bin/true"]\n'


class Host(Mount):
    def ask(self, method: str, **params: Any) -> Any:
        with ControlClient(str(self.state / "ctl.sock"), timeout_s=60) as client:
            answer = client.call(method, **params)
        return answer.items if answer.result is None else answer.result

    def sh(self, script: str) -> str:
        script = f"exec 2>&1; cd {self.mountpoint}; {script}"
        return subprocess.run(
            ["bash", "-c", script], stdout=subprocess.PIPE, text=True, timeout=DEADLINE_S
        ).stdout

    def allow(self, text: str) -> None:
        (self.base / "new").touch(0o600)
        (self.base / "new").write_text(text)
        (self.base / "new").rename(self.base / "hooks.toml")

    def declare(self, text: str) -> None:
        self.ask("hook.put", name="h", text=f'events = ["kv.write"]\nretry.delay = "10ms"\n{text}')

    def write(self, key: bytes) -> int:
        then = [{"op": "put", "key": key, "value": b"v"}]
        return int(self.ask("kv.txn", compares=[], then=then, sequence=1)["revision"])

    def until(self, **wanted: object) -> Any:
        seen: dict[str, Any] = {}

        def is_so() -> bool:
            seen.update(self.ask("hook.list")[0])
            return all(seen[name] == value for name, value in wanted.items())

        assert wait_for(is_so, 60), (seen, self.new_log())
        return seen

    def messages(self, topic: str) -> list[Any]:
        found = self.ask("topic.read", topic=topic, offsets=[0], limit=100)
        return [json.loads(message["payload"]) for message in found]


@pytest.fixture(scope="module")
def shared() -> Iterator[Host]:
    with closing(Host()) as host:
        host.options = f"hooks={host.base}/hooks.toml,listen=127.0.0.1:{free_port()}"
        host.start()
        yield host


@pytest.fixture
def host(shared: Host) -> Iterator[Host]:
    shared.extend()
    shared.allow(SHELL)
    yield shared
    for hook in shared.ask("hook.list"):
        shared.ask("hook.remove", name=hook["name"])
    assert shared.sh("find cluster/hooks/ -type f -delete") == ""
    assert "Traceback" not in shared.new_log()
    shared.rest()


def test_files_declare_edit_and_remove_hooks(host: Host, tmp_path: Path) -> None:
    (tmp_path / "h.toml").write_text(TEXT, encoding="utf-8-sig", newline="\r\n")
    assert host.sh(f"cp -p {tmp_path}/h.toml cluster/hooks/; cat cluster/hooks/*") == TEXT
    assert host.sh("cat cluster/* > /dev/null") == ""
    assert host.sh("cd cluster/hooks; sed -i s/true/false/ h.toml; echo '# note' >> h.toml; ls") == "h.toml\n"
    edited = TEXT.replace("true", "false") + "# note\n"
    assert host.aspen("hook", "show", "h").decode().replace("\r", "") == edited

    assert "Invalid argument" in host.sh("echo 'prefx = 1' | tee -a cluster/hooks/h.toml")
    assert host.sh("cat cluster/hooks/h.error").startswith("prefx: no such field")
    assert "too large" in host.sh("yes '#' | head -c 100000 >> cluster/hooks/h.toml")
    assert "not permitted" in host.sh("mv cluster/hooks/h.toml cluster/hooks/h.toml~")
    for script in ("cat h.toml", "touch new.toml", "rm -f h.toml"):
        assert "denied" in host.sh(f"cd cluster/hooks; setpriv --reuid=33 --regid=33 --clear-groups {script}")
    assert host.sh("cat cluster/hooks/h.toml") == edited
    assert host.sh("rm cluster/hooks/h.toml") == ""
    assert host.ask("hook.list") == []


def test_dead_letters_redrive_replay_dry_run_and_metrics(host: Host, tmp_path: Path) -> None:
    script = f"printf '\\033[31m'; test -e {tmp_path}/mended && cat >> {tmp_path}/got"
    host.aspen(
        "hook",
        "put",
        "h",
        "--on",
        "kv.write",
        "--where",
        "subject=kv/a*",
        "--shell",
        script,
        "--attempts",
        "2",
        "--delay",
        "10ms",
    )
    host.write(b"b")
    revision = host.write(b"a\xff\n$(id)")
    host.until(dead=1, failed=2)
    assert host.aspen("hook", "dead", "h", "-o").endswith(b"dead: exit code 1\n    \\x1b[31m\n")
    (tmp_path / "mended").touch()
    assert len(json.loads(host.aspen("hook", "dry-run", "h", "--json"))["events"]) == 1
    assert not (tmp_path / "got").exists()
    host.aspen("hook", "redrive", "h")
    host.until(dead=0, delivered=1)
    host.aspen("hook", "replay", "h", "--from-revision", str(revision))
    host.until(delivered=2)
    first, second = map(json.loads, (tmp_path / "got").read_text().splitlines())
    assert first == second
    assert base64.b64decode(first["data"]["key"]) == b"a\xff\n$(id)"
    name = "aspen_cluster_hook_delivered_total"
    assert f'# TYPE {name} counter\n{name}{{hook="h"}} 2\n' in host.sh("cat cluster/metrics")


def test_a_program_on_the_mount_is_refused_and_the_status_says_so(host: Host, tmp_path: Path) -> None:
    host.sh(f"cp /bin/true files/true; ln -s $PWD/files/true {tmp_path}/link")
    host.allow(f'[[exec]]\nprogram = "{tmp_path}/link"\nuser = "root"')
    host.declare(f'exec.command = ["{tmp_path}/link"]')
    assert wait_for(lambda: "is on aspenfs" in str(host.until(state="stranded")["refusals"]), 60)
    assert "no node can run the hook h" in str(host.ask("status")["problems"])


def test_webhooks_are_signed_and_retried_and_follow_no_redirect(host: Host, tmp_path: Path) -> None:
    key = b"only the receiver knows this key"
    host.aspen("secrets", "init")
    host.aspen("secrets", "put", "secret/ci", "value=-", stdin=b"whsec_" + base64.b64encode(key) + b"\r\n")
    with receiving(tmp_path) as receiver:
        place = f"127.0.0.1:{receiver.server_port}"
        host.allow(f'webhook.allow = ["{place}"]')
        handler = f'webhook.url = "https://{place}/in?a=1"\nwebhook.secret = "secret/ci"\n'
        host.declare(handler + "retry.attempts = 1")
        host.write(b"untrusted")
        assert "CERTIFICATE_VERIFY_FAILED" in host.until(dead=1)["error"]

        host.allow(f'webhook.allow = ["{place}"]\nwebhook.ca_file = "{receiver.certificate}"')
        host.declare(handler)
        receiver.answers = [(429, {"Retry-After": "1"}), (307, {"Location": "/other"}), (200, {}), (422, {})]
        host.write(b"first")
        host.write(b"second")
        host.until(delivered=1, dead=2, failed=4)
        got = list(receiver.received.queue)
    assert [json.loads(one.body)["subject"] for one in got] == ["kv/first"] * 3 + ["kv/second"]
    assert {one.path for one in got} == {"/in?a=1"}
    assert len({one.headers["webhook-id"] for one in got}) == 2
    assert got[1].time_s - got[0].time_s > 0.9  # a busy machine only lengthens it
    for _, headers, body, _ in got:
        signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
        assert base64.b64decode(headers["webhook-signature"][3:]) == hmac.digest(key, signed, "sha256")
    assert host.sh(f"grep -rlsF -e '{key.decode()}' -e '{base64.b64encode(key).decode()}' {host.state}") == ""


def test_a_webhook_waits_for_its_receiver_and_a_redrive_keeps_the_id(host: Host, tmp_path: Path) -> None:
    def warnings() -> set[str]:
        return {one["name"] for one in host.ask("status")["conditions"] if one["name"].startswith("hook")}

    if not host.ask("secrets.request", operation="read", path="sys/init", data={})["data"]["initialized"]:
        host.aspen("secrets", "init")
    host.aspen("secrets", "put", "secret/waits", "value=key")
    with receiving(tmp_path, has_tls=False) as receiver:
        place = f"127.0.0.1:{receiver.server_port}"
        host.allow(f'webhook.allow = ["{place}"]')
        options = "--secret secret/waits --attempts 1 --delay 10ms --max-delay 200ms --wait-for-receiver"
        host.aspen("hook", "put", "h", "--on", "kv.write", "--webhook", f"http://{place}", *options.split())
        receiver.answers = [(503, {})] * 10_000
        revision = host.write(b"old")
        host.write(b"new")
        host.until(state="waiting")
        assert wait_for(lambda: warnings() == {"hook_waiting"}, 60), warnings()
        receiver.answers = [(500, {})]
        host.until(dead=1, delivered=1)
        assert wait_for(lambda: warnings() == {"hook_dead_letters"}, 60), warnings()
        said = host.sh(f"{installed.program('aspen')} --state-dir {host.state} hook redrive h")
        assert "overtaken 1 of the dead letters (kv/old)" in said
        assert f"`aspen hook replay h --from-revision {revision}`" in said
        host.until(dead=0, delivered=2)
    *failed, newer, redriven = [one.headers["webhook-id"] for one in receiver.received.queue]
    assert set(failed) == {redriven} != {newer}
    with pytest.raises(errors.InvalidArgument, match="applies only to webhooks and forwards"):
        host.declare('retry.wait_for_receiver = true\ntopic.name = "t"')


def test_the_options_of_a_webhook_become_its_declaration(host: Host) -> None:
    options = (
        "--url-secret s/url --secret s/new --secret s/old --header X-A=b=c --secret-header Cookie=s/c "
        "--certificate-secret s/pem --proxy-secret s/proxy --dead-on= --pause-on 404,410 --jitter"
    )
    host.aspen("hook", "put", "h", "--on", "kv.*", *options.split())
    hook = declaration.parse(host.ask("hook.get", name="h"))
    headers = {"x-a": "b=c"}, {"cookie": "s/c"}
    fields = "s/url", ("s/new", "s/old"), *headers, "s/pem", "s/proxy", (), (404, 410)
    assert (hook.handler, hook.retry.has_jitter) == (declaration.Webhook(*fields), True)


def test_events_wait_for_a_paused_hook_and_reach_its_topic_in_order(host: Host) -> None:
    host.ask("topic.create", topic="changes")
    host.declare('topic.name = "changes"')
    host.ask("hook.pause", name="h", paused=True)
    revisions = [host.write(b"key") for _ in range(3)]
    host.until(state="paused", delivered=0)
    host.ask("hook.pause", name="h", paused=False)
    host.until(delivered=3)
    host.ask("hook.replay", name="h", revision=revisions[-1])
    host.until(delivered=4)
    assert [int(one["revision"]) for one in host.messages("changes")] == [*revisions, revisions[-1]]


def test_a_hook_whose_file_is_replaced_misses_no_event(host: Host, tmp_path: Path) -> None:
    host.ask("topic.create", topic="replaced")
    host.declare('prefix = "kv/replaced/"\ntopic.name = "replaced"')
    host.ask("hook.pause", name="h", paused=True)
    host.sh(f"cp cluster/hooks/h.toml {tmp_path}; mkdir kv/replaced")
    assert not host.sh(f"rm cluster/hooks/h.toml; echo > kv/replaced/a; cp {tmp_path}/h.toml cluster/hooks")
    host.until(state="paused")
    assert "busy" in host.sh(f"install -m 600 {tmp_path}/h.toml cluster/hooks")
    assert "aspen hook remove h" in host.sh("cat cluster/hooks/h.error")
    host.ask("hook.pause", name="h", paused=False)
    host.until(delivered=1)
    assert [event["subject"] for event in host.messages("replaced")] == ["kv/replaced/a"]
    assert not host.sh(f"install -m 600 {tmp_path}/h.toml cluster/hooks")


def test_the_file_of_a_working_hook_can_be_replaced_right_after_an_event(host: Host, tmp_path: Path) -> None:
    host.declare(f'prefix = "kv/deployed"\nexec.shell = "sleep 1; echo ran >> {tmp_path}/log"')
    host.sh(f"cp cluster/hooks/h.toml {tmp_path}")
    host.write(b"deployed")
    assert not host.sh(f"install -m 600 {tmp_path}/h.toml cluster/hooks")
    assert (tmp_path / "log").read_text() == "ran\n"


def test_a_hook_follows_its_repository_also_if_another_takes_the_name(host: Host, tmp_path: Path) -> None:
    host.ask("topic.create", topic="pushes")
    text = 'events = ["forge.ref_update"]\nprefix = "forge/app/"\ntopic.name = "pushes"'
    host.ask("hook.put", name="h", text=text)
    work = make(tmp_path / "work")
    push = f"git -C {work} push -q {host.mountpoint}/forge"
    script = f"""mkdir forge/app.git forge/other.git; mv forge/app.git forge/web.git; {push}/web.git main
        {push}/other.git main; mv forge/web.git forge/site.git; mkdir forge/app.git; {push}/site.git main:b"""
    assert not host.sh(script)
    host.until(delivered=2)
    subjects = [event["subject"] for event in host.messages("pushes")]
    assert subjects == ["forge/web/refs/heads/main", "forge/site/refs/heads/b"]


def test_a_ticket_publishes_each_event_once_and_is_good_for_nothing_else(host: Host) -> None:
    host.allow(f'forward.listen = "127.0.0.1:{free_port()}"')
    host.ask("topic.create", topic="inbox")
    text, brief = (
        host.ask("hook.ticket.create", name=name, topic="inbox", ttl=ttl)["ticket"]
        for name, ttl in (("shop", "1h"), ("brief", "1s"))
    )
    packed = zlib.decompress(base64.urlsafe_b64decode(text.removeprefix(forward.TEXT_PREFIX)))
    ticket, status = forward.ForwardTicket(*msgpack.unpackb(packed)), host.ask("status")
    event = StreamEvent("kv.write", "kv/a", {}, 7, source="/aspenfs/shop")

    async def send(text: str, *events: StreamEvent, revokes: bool = False) -> str:
        with closing(forward.ForwardLink()) as link:
            link.use(text)
            for one in events:
                outcome = await link.send(HookDelivery("h", one, 1, 1, "series"))
                if revokes and one is event:
                    host.ask("hook.ticket.revoke", name="shop")
            assert outcome.is_away == (bool(outcome.error) and not outcome.is_final)
            return outcome.error

    assert wait_for(lambda: not trio.run(send, text, event), 60)
    assert not trio.run(send, text, event, replace(event, ordinal=1), event)

    valid = (host.base / "hooks.toml").read_text()
    host.allow(valid + "\nnot toml")
    assert wait_for(lambda: "cannot listen for forwards" in str(host.ask("status")["problems"]), 60)
    assert trio.run(send, text, event)
    host.allow(valid)
    assert wait_for(lambda: not trio.run(send, text, event), 60)

    new = replace(event, revision=8)
    own = replace(new, source=f"/aspenfs/demo/{status['cluster_id']}")
    assert "this same cluster" in trio.run(send, text, own)
    assert wait_for(lambda: "expired" in trio.run(send, brief, own), 60)
    for changed in (
        ticket._replace(identity=b"".join(forward.new_identity())),
        ticket._replace(authorities=(ca.der(ca.new_authority("demo", 10**18).certificate),)),
        ticket._replace(addresses=status["members"][0]["addresses"]),
    ):
        assert trio.run(send, changed.encode(), new)
    with pytest.raises(errors.TicketMalformed):
        tickets.decode(text)
    with pytest.raises(errors.NotPermitted):
        forward.ForwardLink().use(text[:-40])
    assert trio.run(lambda: send(text, event, new, revokes=True))
    assert [one["id"] for one in host.messages("inbox")] == ["7.0", "7.1"]
    host.ask("hook.ticket.revoke", name="brief")


def test_a_killed_daemon_takes_its_program_along_and_repeats_the_event(host: Host, tmp_path: Path) -> None:
    script = f"cd {tmp_path}; test -e pid && exit; sleep 100 & echo $! > new; mv new pid; wait"
    host.declare(f'timeout = "100s"\nexec.shell = "{script}"')
    host.write(b"first")
    assert wait_for((tmp_path / "pid").exists, 60)
    host.write(b"second")  # committed while the hook hangs
    host.kill()
    assert wait_for(lambda: not alive(int((tmp_path / "pid").read_text())), 60)
    host.start()
    host.until(delivered=2)
    assert [one["subject"] for one in host.ask("hook.history", name="h")] == ["kv/first", "kv/second"]


def test_commands_manage_a_hook_and_name_mistakes(host: Host, tmp_path: Path) -> None:
    (tmp_path / "h.toml").write_text('events = ["kv.write"]\nexec.shell = "exit 3"\nretry.attempts = 1')
    expect(host, (f"hook put h --file {tmp_path}/h.toml", True, "declared h"))
    revision = host.write(b"a\nb")
    host.until(dead=1)
    expect(
        host,
        ("hook dead h --json", True, '"specversion"'),
        ("hook discard h", True, "deleted: 1"),
        (f"hook dry-run h --from-revision {revision} --limit 1", True, "x0ab\nThese are the first 1"),
        ("hook pause h", True, ""),
        ("hook list --json", True, '"paused"'),
        ("hook resume h", True, ""),
        ("hook replay h --from-revision 99999999", False, "is in the future"),
        ("hook dry-run", False, "either NAME or --file"),
        ("hook put h", False, "either --file"),
        ("hook put a/b --on kv.* --topic t", False, "a name must have 1 to 63"),
        ("hook put h --on kv.* --topic \udcff", False, "not UTF-8"),
        ("hook put h --on kv.* --topic t --where a", False, "FIELD=PATTERN"),
        (
            f"hook put h --on kv.* --shell {'a' * (FILE_BYTES_MAX + 1)}",
            False,
            f"at most {FILE_BYTES_MAX} bytes",
        ),
    )
    host.until(state="active")
    expect(
        host,
        ("hook put h --on kv.* --topic absent", True, "cannot run it: there is no topic"),
        ("hook remove h", True, ""),
        ("hook show h", False, "unknown hook"),
    )
    with pytest.raises(errors.InvalidArgument, match="paused: must be a valid bool"):
        host.ask("hook.pause", name="h", paused="yes")


def test_commands_manage_tickets(host: Host) -> None:
    host.ask("topic.create", topic="letters")
    create, address = "hook ticket create branch --topic letters", "--address inlet.example:7000"
    expect(
        host,
        (create, False, "set forward.listen"),
        (f"{create} {address} --ttl 9999d", False, "10 years"),
        (f"{create} {address} --json", True, '["inlet.example:7000"]'),
        (f"{create} {address}", False, "there is a ticket called branch"),
        ("hook ticket list", True, "letters"),
        ("hook ticket list --json", True, '"expires_ns"'),
        ("hook ticket revoke branch", True, ""),
        ("hook ticket revoke branch", False, "unknown ticket"),
    )


def test_editors_can_cut_a_file_and_rename_one_that_is_open(host: Host) -> None:
    hooks = host.mountpoint / "cluster/hooks"
    with (hooks / "draft").open("wb", 0) as draft:
        draft.write(TEXT.encode() + b"rest")
        draft.truncate(len(TEXT))
        (hooks / "draft").rename(hooks / "h.toml")
        assert host.ask("hook.get", name="h") == TEXT
    with pytest.raises(PermissionError):
        (hooks / "4913").touch()
