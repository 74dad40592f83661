"""The recipe of docs/ci.md, through a failed check, a fix, a worker's death and a merge."""

import json
import os
import re
import subprocess
from contextlib import contextmanager

import pytest

from tests.support.forge.gits import git, make
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import ROOT
from tests.support.mount.networks import ProxyNetwork
from tests.support.mount.sessions import sessions, type_in
from tests.support.mount.smart_http import Server
from tests.support.waiting import wait_for

SMALL_LOG = True
pytestmark = [pytest.mark.needs("mounts"), pytest.mark.timeout(300)]
PAGE = (ROOT / "docs/ci.md").read_text()
# Accounts of every Debian host play the page's users: `bin` is ann, and `daemon` is build.
AUTHOR_UID = 2
# The first build tries what the page says that it cannot do.
FAILING = """
echo "first as $(id -un)" >> {builds}
cd {mount}
cat forge/team/app/patches/1/title
! echo success | tee forge/team/app/patches/1/checks/tests || echo check >> {builds}
! echo job | tee -a topics/ci/publish || echo publish >> {builds}
! test -r topics/ci/groups/workers/next || echo consume >> {builds}
! test -w {state}/ctl.sock || echo socket >> {builds}
! grep -qs ASPEN_TOKEN /proc/*/environ || echo token >> {builds}
printf 'broken ü\\377\\0\\n'
false
true
"""
FIXED = """
touch ci.sh output
flock {builds} sh -c 'echo second >> {builds}; test -e {builds}.go || tail -f /dev/null'
"""


@contextmanager
def worker(node):
    """Runs the command of the page's unit, and kills it at the end."""
    script = re.search(r"(?s)```bash\n(.*?)```", PAGE)[1].replace("/mnt/aspen", str(node.mountpoint))
    program = node.base / "ci-worker"
    program.write_text(re.sub(r"\bbuild\b", "daemon", script))
    program.chmod(0o755)
    command = re.search("ExecStart=(.*)", PAGE)[1].replace("/usr/local/bin", str(node.base))
    environment = {**os.environ, **node.environment, "TMPDIR": str(node.base)}
    with subprocess.Popen(command.split(), env=environment) as process:
        try:
            yield
        finally:
            process.kill()


def type_session(node, number):
    steps = sessions("docs/ci.md")[number]
    type_in(node, [tuple(text.replace("ann", "bin") for text in step) for step in steps])


@pytest.fixture(scope="module")
def server():
    with Cluster(1, network=ProxyNetwork(1)) as (node,):
        server = Server(node)
        node.start(f"create,allow_other,{server.options}")
        server.init_secrets()
        yield server


def test_the_recipe_builds_each_commit_once_and_outlasts_its_worker(server):
    node = server.mount
    node.call("forge.create", name="team/app", writers=["bin"])
    bare = node.mountpoint / "forge/team/app.git"
    patch = node.mountpoint / "forge/team/app/patches/1"
    work = make(node.base / "work", uid=AUTHOR_UID)
    git(work, "push", bare, "main", uid=AUTHOR_UID)
    builds = node.base / "builds"
    builds.touch()
    builds.chmod(0o666)
    token = server.token("bin")
    type_session(node, 0)
    node.aspen("topic", "group", "create", "ci", "workers", "--timeout", "3s")
    node.aspen("topic", "create", "results")
    node.aspen("hook", "put", "results", "--on", "forge.check.reported", "--topic", "results")

    def push(script):
        (work / "ci.sh").write_text(script.format(builds=builds, mount=node.mountpoint, state=node.state))
        git(work, "add", ".", uid=AUTHOR_UID)
        git(work, "commit", "-m", "Add tests", uid=AUTHOR_UID)
        git(work, "push", bare, "main:refs/heads/tests", uid=AUTHOR_UID)

    def events(topic):
        return [
            json.loads(one["payload"]) for one in node.call("topic.read", topic=topic, offsets=[0], limit=20)
        ]

    def states():
        return [event["data"]["state"] for event in events("results")]

    with worker(node):
        push(FAILING)
        node.aspen("patch", "create", "team/app", "tests", "--as", "bin")
        assert wait_for(lambda: states() == ["pending", "failure"], 60), states()
        assert events("results")[1]["data"]["patches"] == [1]
        assert builds.read_text() == "first as daemon\n"
        assert "    broken ü\ufffd?" in (patch / "comments/0001-root.md").read_text()
        type_session(node, 1)
        listing = server.ask("team/app/-/patches", token)[1]
        for shown in ("failed: tests", "0 of 1 approval", 'For me <span class="count">1<'):
            assert shown in listing
        push(FIXED)
        assert wait_for(lambda: "second" in builds.read_text(), 60)
    node.run("flock", str(builds), "true")  # the build has died with its worker
    (patch / "reviews/me/verdict").write_text("approve")
    assert "check tests: pending" in node.refused("patch", "merge", "team/app", "1")

    builds.with_suffix(".go").touch()
    _, latest = events("ci")
    node.aspen("topic", "publish", "ci", "--key", latest["subject"], json.dumps(latest))
    with worker(node):
        assert wait_for(lambda: (node.mountpoint / "topics/ci/groups/workers/lag").read_text() == "0\n", 60)
    assert builds.read_text() == "first as daemon\nsecond\nsecond\n"
    type_session(node, 2)
    assert len(events("ci")) == 3

    with worker(node):
        type_session(node, 3)
        assert wait_for(lambda: states()[5:] == ["pending", "pending", "success"], 60), states()
        assert builds.read_text().count("second") == 3
        push("#!/usr/bin/env bash\n[[ a ]] && echo bash >> {builds}\nfalse\ntrue")
        node.aspen("patch", "create", "team/app", "tests", "--as", "bin")
        assert wait_for(lambda: states()[8:] == ["pending", "failure"], 60), states()
        assert "bash" in builds.read_text()
        push("#!/usr/bin/python3\nprint(1)")
        assert wait_for(lambda: states()[10:] == ["pending", "success"], 60), states()

    # As a writer, a build could approve and merge its own patch.
    node.call("forge.set", name="team/app", writers=["*"])
    push("echo third >> {builds}")
    with worker(node):
        assert wait_for(lambda: states()[12:], 60)
    assert states()[12:] == ["error"]
    assert "third" not in builds.read_text()


def test_the_hooks_for_a_chat_and_for_another_server_are_valid(server):
    for command in re.findall(r"(?s)```sh\n(.*?)```", PAGE):
        assert "declared" in server.mount.sh(re.sub(r"\w+\.example\.com", "localhost", command))
