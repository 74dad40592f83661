"""A terminal gets local times and names, while a pipe and --json get what scripts read."""

import json
import re

import pytest

from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tools.harness.fixtures import Loopback

SMALL_LOG = True
UTC_TIME = r"\d\dT\d\d:\d\d:\d\d"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, network=Loopback(1)) as cluster:
        open_secrets(cluster.start())
        cluster[1].sh(
            "echo v > secrets/secret/db; aspen topic create jobs --publisher nobody\n"
            "aspen mute two_voters --for 1d\n"
            "aspen trash keep 1d; install -o nobody /etc/passwd files/a; rm files/a"
        )
        yield cluster


@pytest.fixture
def node(cluster):
    cluster.extend()
    return cluster[1]


def on_terminal(node, command):
    return node.sh(f"TZ=EST5 script -qec 'aspen {command}' /dev/null")


@pytest.mark.parametrize(
    ("command", "piped", "shown"),
    [
        ("mute", UTC_TIME, r"-\d\d \d\d:"),
        ("audit search secret/db --limit 5 --since monday", rf"{UTC_TIME}|uid 0", " root "),
        ("trash list --since yesterday", "65534", " nobody "),
        ("topic show jobs", "uid:65534", " nobody"),
    ],
)
def test_only_a_terminal_gets_local_times_and_names(node, command, piped, shown):
    assert re.search(piped, node.sh(f"aspen {command}"))
    text = on_terminal(node, command)
    assert re.search(shown, text)
    assert not re.search(piped, text)


def test_a_local_time_is_the_one_that_date_prints(node):
    created = node.sh("aspen secrets history secret/db").splitlines()[1].split()[1]
    local = node.sh(f"TZ=EST5 date -d {created} '+%F %T'").strip()
    assert f" {local} " in on_terminal(node, "secrets history secret/db")


def test_a_command_without_data_prints_only_json(node):
    assert node.sh("aspen secrets guard closed/ --json --yes; stat -c %a kv/closed") == "{}\n700\n"
    assert "error" in json.loads(node.sh("! aspen hook pause missing --json 2>&1"))
