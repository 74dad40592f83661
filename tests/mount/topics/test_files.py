"""topics/ on one real mount, and the web pages of its topics."""

import errno
import itertools
import json
import os
import re
import select
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from aspenfs.client.connection import ControlClient
from aspenfs.fuse.streaming_files import WAITING_READS_MAX
from aspenfs.limits import MIB
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tests.support.mount.visitors import Visitor
from tests.support.waiting import DEADLINE_S, wait_for

_numbers = itertools.count()


@pytest.fixture(scope="module")
def host() -> Iterator[Mount]:
    host = Mount(f"http=127.0.0.1:{free_port()}")
    try:
        yield host.start()
    finally:
        host.close()


@pytest.fixture
def topic(host: Mount) -> Iterator[Path]:
    host.extend()
    topic = host.mountpoint / f"topics/t{next(_numbers)}"
    topic.mkdir()
    call(topic, "create_group", group="g", timeout_ms=600_000)
    yield topic
    assert "Traceback" not in host.new_log()


def call(topic: Path, method: str, **params: Any) -> Any:
    with ControlClient(str(topic.parents[2] / "state/ctl.sock")) as client:
        return client.call(f"topic.{method}", topic=topic.name, **params).result


def stored(topic: Path) -> list[bytes]:
    return [(topic / "0" / name).read_bytes() for name in sorted(os.listdir(topic / "0"), key=int)]


@contextmanager
def fails(number: int) -> Iterator[None]:
    with pytest.raises(OSError, match=rf"Errno {number}\]"):
        yield


def test_a_line_loses_its_mark_and_return_however_it_is_split_into_writes(topic: Path) -> None:
    saved = "ann\r\nb\rob\r\n".encode("utf-8-sig")
    with (topic / "publish").open("ab", 0) as file:
        file.write(saved)
        for byte in saved:
            file.write(bytes([byte]))
    assert stored(topic) == [b"ann", b"b\rob"] * 2


def test_a_line_counts_with_its_newline_or_the_close_and_never_in_part(topic: Path) -> None:
    with (topic / "publish").open("ab", 0) as one, (topic / "publish").open("wb", 0) as other:
        one.write(b"a\nb")
        other.write(b"\xff\0\r\n\n")
        one.write(b"c\nlast")
        one.close()
        other.write(bytes(MIB))
        for more in (b"x", b"\n"):
            with fails(errno.EFBIG):
                other.write(more)
    with fails(errno.EINVAL):
        (topic / "publish-keyed").write_text("k\tv\nno key\n")
    (topic / "publish-keyed").write_text("k\tv\tw\n")
    (topic / "publish-keyed").write_text("k\tü\r\n\r\n", "utf-8-sig")
    for name in ("publish", "publish-keyed"):
        with (topic / name).open("wb", 0) as wide:
            for line in ("\ufeffk\tv\n", "k\tw\n"):
                with fails(errno.EINVAL):
                    wide.write(line.encode("utf-16-be"))
    assert stored(topic) == [b"a", b"\xff\0", b"", b"bc", b"last", b"v\tw", "ü".encode()]
    assert [one["key"] for one in call(topic, "read", offsets=[5], limit=9)] == [b"k"] * 2


LAST_LINES = {
    "printf a >> publish; printf b > publish; echo c >> publish": "a b c",
    "printf 'a\\nb' | cat >> publish": "a b",
    "printf a | busybox cat >> publish": "a",
    "{ printf a; /bin/printf b; busybox printf c; /bin/false; printf d; } >> publish": "abcd",
    "exec 3>> publish; printf a >&3; printf b >&3": "ab",
    "exec 3>> publish; printf a >&3; { while kill -0 $$; do sleep 0.05; done; printf b >&3; } &": "ab",
    "printf 'k\\tv' | cat > publish-keyed": "v",
    "exec >> publish; sh -c 'printf a; exit 1'; printf '\\nb'": "a b",
    "exec >> publish; printf 'a\\nb'; exit 1": "a dropped",
    "exec 3>> publish; printf a >&3; kill -9 $$": "dropped",
    "sh -c 'printf a; kill -PIPE $$' >> publish; true": "dropped",
    "{ sh -c 'printf a; kill $$'; printf b; } >> publish": "dropped",
    "{ /bin/printf a; kill -9 $$; } >> publish": "dropped",
}


@pytest.mark.parametrize("shell", ["dash", "bash"])
@pytest.mark.parametrize("script", LAST_LINES)
def test_a_last_line_counts_unless_its_writer_has_failed(
    host: Mount, topic: Path, shell: str, script: str
) -> None:
    call(topic, "configure", publishers=["uid:1001"])
    subprocess.run([shell, "-c", script], cwd=topic, user=1001, timeout=DEADLINE_S)
    log = []

    def outcome() -> str:
        log.append(host.new_log())
        count = "".join(log).count(f"topics/{topic.name}/publish uid=1001: its last line")
        return b" ".join(stored(topic) + [b"dropped"] * count).decode()

    assert wait_for(lambda: outcome() == LAST_LINES[script], 20), outcome()


def test_the_close_of_a_last_line_has_its_error(topic: Path) -> None:
    (topic / "publish").write_text("job")
    delivery = (topic / "groups/g/next").read_text().split()[0]
    (topic / "groups/g/ack").write_text(delivery)
    assert (topic / "groups/g/lag").read_text() == "0\n"
    with fails(errno.ESTALE):
        (topic / "groups/g/ack").write_text(delivery)


def test_a_last_line_outlasts_a_restart_and_its_loss_in_a_crash_is_reported(host: Mount, topic: Path) -> None:
    with (topic / "publish").open("wb", 0) as file:
        file.write(b"kept")
        host.restart()
    with fails(errno.EIO), (topic / "publish").open("wb", 0) as file:
        file.write(b"lost")
        host.crash()
    assert stored(topic) == [b"kept"]
    assert wait_for(lambda: "topics/ for uid 0" in (host.mountpoint / "cluster/status.json").read_text(), 60)
    assert f"{topic.name}/publish uid=0: Lost" in host.new_log()


def test_the_loss_of_a_last_line_at_a_stop_is_logged(host: Mount, topic: Path) -> None:
    with fails(errno.ENOTCONN), (topic / "publish").open("wb", 0) as file:
        file.write(b"lost")
        host.aspen("stop")
    log = host.new_log()
    host.start()
    assert f"{topic.name}/publish uid=0: its last line" in log
    assert stored(topic) == []


def test_a_file_is_one_message_when_it_is_moved_and_whole(topic: Path) -> None:
    payload, draft = os.urandom(2 * MIB + 5), topic / "tmp/x"
    with draft.open("wb", 0) as file, fails(errno.EFBIG):
        os.pwrite(file.fileno(), b"x", 64 * MIB)
    with fails(errno.EPERM):
        draft.rename(topic / "new/x")
    draft.write_bytes(payload)
    assert stored(topic) == []
    draft.rename(topic / "new/x")
    assert os.listdir(topic / "tmp") == os.listdir(topic / "new") == []
    assert stored(topic) == [payload]
    assert (topic / "groups/g/next").read_bytes().partition(b"\n")[2] == payload
    assert (topic / "stream").read_text() == f"[aspen: {len(payload)} bytes in 0/0]\n"


def test_listings_are_bounded_and_walking_changes_nothing(topic: Path) -> None:
    (topic / "publish").write_text("first\n")
    subprocess.run(["grep", "-r", "first", topic], check=True, timeout=DEADLINE_S)
    subprocess.run(["rm", "-rf", topic], check=False, timeout=DEADLINE_S)
    (topic / "publish").write_text("x\n" * 1200)
    assert sorted(map(int, os.listdir(topic / "0"))) == list(range(201, 1201))
    assert (topic / "0/0").read_text() == "first"
    assert not any((topic / name).exists() for name in ("0/1201", "0/01", "1", "groups/\udcff"))
    assert (topic / "groups/g/next").read_text().endswith("\nfirst")


def test_only_verdicts_decide(topic: Path) -> None:
    group = topic / "groups/g"
    (topic / "publish").write_text("job\n")
    first = (group / "next").read_text().split()[0]
    with (group / "next").open("rb", 0) as file:
        os.set_blocking(file.fileno(), False)
        assert file.read(100) is None
        (group / "extend").write_text(f"{first}\r\n")
        (group / "nack").write_text(f"{first} 0.05\n")
        assert select.select([file], [], [], 60)[0]
        second = file.read().decode().split()[0]
    with (group / "ack").open("wb", 0) as ack:
        for line, number in ((first, errno.ESTALE), ("", errno.EINVAL), (f"{second} 5", errno.EINVAL)):
            with fails(number):
                ack.write(f"{line}\n".encode())
        assert (group / "lag").read_text() == "1\n"
        ack.write(f"{second}\n".encode())
    assert (group / "lag").read_text() == "0\n"


def test_receive_ends_in_time_and_gives_key_headers_attempt_and_gap(topic: Path) -> None:
    group = topic / "groups/g"
    assert (group / "receive-0").read_bytes() == b""
    assert not any((group / name).exists() for name in ("receive-61", "receive-", "receive-01"))
    with (group / "receive-60").open("rb", 0) as waiting:
        assert not select.select([waiting], [], [], 0)[0]
    message = {"payload": b"a\nb", "key": b"\xff", "headers": {"h": b"1\n2"}}
    call(topic, "publish", messages=[message] * 3)
    call(topic, "configure", max_messages=1)
    assert wait_for(lambda: (group / "skipped").read_text() == "2\n", 60)
    for attempt, gap in ((1, 2), (2, 0)):
        delivery, line, payload = (group / "receive").read_bytes().split(b"\n", 2)
        facts = json.loads(line)
        assert (facts["attempt"], facts["gap"], facts["key"], payload) == (attempt, gap, "/w==", b"a\nb")
        assert facts["headers"] == [{"name": "h", "value": "1\n2"}]
        (group / "nack").write_bytes(delivery + b"\n")


PAGE = (Path(__file__).parents[3] / "docs/topics.md").read_text()


def loop(group: Path, handler: str, programs: Path) -> list[str]:
    """The command that runs the manual's shell loop, with BusyBox's shell and cat."""
    text = re.findall("```sh\n(.*?)```", PAGE, re.DOTALL)[0]
    script = text.replace("/mnt/aspen/topics/jobs/groups/workers", str(group))
    (programs / "handle").write_text(f"#!/bin/sh\n{handler}\n")
    (programs / "handle").chmod(0o755)
    return ["busybox", "sh", "-c", f"cat() {{ busybox cat; }}; PATH={programs}:$PATH\n{script}"]


@pytest.mark.parametrize("deliveries", [5, 1])
def test_the_loop_does_a_slow_job_once(topic: Path, deliveries: int, tmp_path: Path) -> None:
    call(topic, "create_group", group="slow", timeout_ms=1000, max_deliveries=deliveries)
    (topic / "publish").write_text("job\n")
    group, handler = (
        topic / "groups/slow",
        """until grep -q '"leased": 0' info; do sleep 0.1; done; echo $1""",
    )

    def is_done() -> bool:
        facts = json.loads((group / "info").read_text())
        return facts["lag"] == facts["dead"] == 0

    with subprocess.Popen(loop(group, handler, tmp_path), stdout=subprocess.PIPE) as worker:
        try:
            assert wait_for(is_done, 60)
        finally:
            worker.kill()
        assert worker.communicate(timeout=DEADLINE_S)[0] == b"job\n"


def test_the_loop_over_next_fails_when_it_cannot_read(tmp_path: Path) -> None:
    assert subprocess.call(loop(tmp_path, ":", tmp_path), timeout=DEADLINE_S) == 1


def test_waiting_reads_are_bounded_and_can_be_interrupted(topic: Path) -> None:
    assert subprocess.call(["timeout", "0.3", "cat", topic / "groups/g/next"], timeout=DEADLINE_S) == 124

    def take(_: int) -> bytes | None:
        with (topic / "groups/g/next").open("rb", 0) as file:
            return file.read(100)

    with ThreadPoolExecutor(WAITING_READS_MAX + 1) as pool:
        ended = as_completed([pool.submit(take, n) for n in range(WAITING_READS_MAX + 1)], 60)
        assert next(ended).result() is None
        (topic / "publish").write_text("".join(f"{n}\n" for n in range(WAITING_READS_MAX)))
        assert {int((one.result() or b"").split()[1]) for one in ended} == set(range(WAITING_READS_MAX))


def test_a_slow_reader_of_the_stream_misses_nothing_unnoticed(topic: Path) -> None:
    text = b"".join(b"%d %s\n" % (n, bytes(10_000)) for n in range(600))
    with (topic / "stream").open("rb", 0) as stream:
        (topic / "publish").write_bytes(text)
        assert max(os.fstat(stream.fileno()).st_size for _ in range(10)) < 3 * MIB
        assert subprocess.check_output(["tail", "-n1", topic / "stream"]).startswith(b"599 ")
        assert stream.read() == text
        (topic / "publish").write_text("removed\n")
        (topic / "publish").write_text("kept\n")
        call(topic, "configure", max_messages=1)
        assert wait_for(lambda: not (topic / "0/600").exists(), 60)
        assert stream.read() == b"[aspen: retention removed 1 of partition 0]\nkept\n"


def test_open_files_do_not_reach_a_new_topic_of_the_same_name(topic: Path) -> None:
    with (topic / "publish").open("wb", 0) as publish, (topic / "groups/g/next").open("rb", 0) as lease:
        call(topic, "delete")
        (topic / "groups/g").mkdir(parents=True)
        (topic / "publish").write_text("new\n")
        with fails(errno.ENOENT):
            publish.write(b"old\n")
        with fails(errno.ENOENT):
            lease.read(100)


def test_users_do_what_the_lists_allow(topic: Path) -> None:
    publishing = ["echo x > publish", "echo y > tmp/y && mv tmp/y new/"]
    consuming = ["cat 0/0", "cat stream", ": < groups/g/next", ": < groups/g/receive", ": > groups/g/ack"]
    never = ["mkdir ../other", "mkdir groups/h", "cat tmp/own", "mv tmp/own new/", "rm -f tmp/own"]

    def allowed(uid: int, *groups: int) -> list[str]:
        user: Any = {"user": uid, "group": uid, "extra_groups": groups, "cwd": topic, "timeout": 60}
        assert subprocess.check_output(
            ["sh", "-c", "test -r $0/info && /bin/pwd -P", topic], **user
        ).strip() == bytes(topic)
        return [
            one for one in publishing + consuming + never if not subprocess.call(["sh", "-c", one], **user)
        ]

    (topic / "publish").write_text("x\n")
    (topic / "tmp/own").write_text("root's")
    assert allowed(1001, 77) == []
    call(topic, "configure", publishers=["uid:1001"], consumers=["gid:77"])
    assert (allowed(1001), allowed(1002, 77), allowed(1003)) == (publishing, consuming, [])


def test_pages_show_the_lag_to_tokens_that_may_read_the_topic(host: Mount, topic: Path) -> None:
    url, hidden = host.options.replace("=", "://"), topic.with_name("hidden")
    hidden.mkdir()
    (topic / "publish").write_text("x\n" * 3)
    delivery = (topic / "groups/g/next").read_text().split()[0]
    (topic / "groups/g/nack").write_text(f"{delivery} 600 private reason\n")
    call(topic, "create_group", group="p", mode="partitioned", timeout_ms=600_000)
    call(topic, "join", group="p", name="worker-1")
    root = {"x-vault-token": re.findall(r"root token: (\S+)", host.aspen("secrets", "init").decode())[0]}
    visitor, policy = Visitor(url), f'path "topics/{topic.name}" {{ capabilities = ["read"] }}'
    visitor.request("PUT", "/v1/sys/policies/acl/lag", json={"policy": policy}, headers=root)
    made = visitor.request("POST", "/v1/auth/token/create", json={"policies": ["lag"]}, headers=root)
    visitor.get("/topics", 401)
    visitor.sign_in(made.response.json()["auth"]["client_token"])
    page = visitor.get(visitor.get("/cluster").link("Topics"))
    assert page.texts("#topics/tr") == [f"{topic.name} 3 1 1 0 2 3 3 Bytes"]
    page = visitor.get(page.link(topic.name))
    assert page.texts("#groups/tr") == ["g 3 1 1 0 0 competing 0 leases", "p 3 0 0 0 0 partitioned 1 member"]
    group_page = visitor.get(page.link("g"))
    assert [group_page.text(f"#{name}") for name in ("lag", "waiting", "failing")] == ["3", "1", "1"]
    assert "private" not in group_page.text()
    assert visitor.get(page.link("p")).text("#partitions/tr") == "0 3 0 3 worker-1"
    assert visitor.get("/topics/hidden", 404).text() == visitor.get("/topics/none", 404).text()
    visitor.get(f"/topics/{topic.name}/<script>%ff", 404)
    assert visitor.request("POST", "/topics", headers={"origin": url}).status == 405
    assert "No topics match" in visitor.get("/topics?q=hidden").text()


def test_a_draft_can_be_read_and_cut_until_it_is_published(topic: Path) -> None:
    with (topic / "tmp/a").open("w+b", 0) as draft:
        draft.write(b"message")
        draft.truncate(4)
        os.fchmod(draft.fileno(), 0o644)
        assert os.pread(draft.fileno(), 10, 1) == b"ess"
        with fails(errno.EPERM):
            (topic / "tmp/a").rename(topic / "tmp/b")
        (topic / "tmp/a").rename(topic / "new/a")
        with pytest.raises(OSError, match=r"Stale|No such file"):
            draft.write(b"late")
    assert stored(topic) == [b"mess"]


def test_the_tree_lists_its_topics_and_refuses_other_changes(topic: Path) -> None:
    assert topic.name in os.listdir(topic.parent)
    (topic / "publish").write_bytes(b"a\n")
    call(topic, "create_group", group="p", mode="partitioned")
    with fails(errno.EPERM):
        (topic / "publish").chmod(0o666)
    with fails(errno.EACCES):
        os.truncate(topic / "0/0", 0)
    with fails(errno.EPERM):
        (topic / "other").mkdir()
    with fails(errno.EOPNOTSUPP):
        (topic / "groups/p/next").read_bytes()
    assert stored(topic) == [b"a"]
