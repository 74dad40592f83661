"""The Python examples of the manual, and topics through `aspenfs.client`, on one mount."""

import json
import os
import re
import subprocess
import sys

import pytest

from aspenfs.client import Client
from tests.support.mount.mounting import ROOT, Mount

pytestmark = pytest.mark.mount

PAGES = "".join((ROOT / page).read_text(encoding="utf-8") for page in ("docs/kv.md", "docs/topics.md"))
SERVICE, *EXAMPLES = re.findall(r"^```python\n(.*?)^```", PAGES, re.DOTALL | re.MULTILINE)
# It imports first, because the checkout may be closed to other users.
AS_NOBODY = "import os, aspenfs.client.api; os.setgroups([]); os.setgid(65534); os.setuid(65534)\n"


@pytest.fixture(scope="module")
def alone():
    """Not the shared mount: a topic raises the feature level."""
    mount = Mount()
    try:
        yield mount.start()
    finally:
        mount.close()


def test_the_examples_run(alone, monkeypatch, capsys):
    monkeypatch.setenv("ASPEN_STATE_DIR", str(alone.state))
    alone.aspen("topic", "create", "jobs")
    for example in EXAMPLES:
        exec(example, {})
    assert re.sub(r"(?m)^\d+ ", "", capsys.readouterr().out).splitlines() == [
        "b'jobs/1' b'new'",
        "b'resize 1.png' {'from': b'web'} 1",
        "b'stop' {'from': b'web'} 1",
    ]


def test_a_service_of_nobody_a_consumer_and_a_lock_go_on_after_a_crash(alone):
    alone.aspen("topic", "create", "t")
    alone.aspen("topic", "group", "create", "t", "g", "--mode", "partitioned")
    environment, large = {**os.environ, **alone.environment}, os.urandom(300_000)
    command = [sys.executable, "-c", AS_NOBODY + SERVICE]
    with (
        subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as service,
        Client(alone.state) as aspen,
    ):
        try:
            assert service.stdout.readline() == "the greeting is hello\n"
            topic = aspen.topic("t")
            messages = topic.consume("g")
            assert topic.publish("first") == [(0, 0)]
            assert topic.nack(next(messages))
            with aspen.lock("l", ttl_s=600):
                alone.crash()
                alone.aspen("kv", "put", "svc/greeting", "hi")
                assert service.stdout.readline() == "the greeting is hi\n"
                assert topic.publish(large) == [(0, 1)]
                for expected in [(b"first", 2), (large, 1)]:
                    message = next(messages)
                    assert (message.payload, message.attempt) == expected
                    assert (topic.ack(message), topic.ack(message)) == (True, False)
        finally:
            service.kill()
        aspen.close()
        assert list(messages) == []
        assert json.loads(alone.aspen("topic", "groups", "t", "--json"))["members"] == []
