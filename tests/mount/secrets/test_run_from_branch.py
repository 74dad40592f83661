"""Services that run from a branch as www-data, on three members with the options of `aspen setup`."""

import http.client
import json
import os
import re
import signal
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from aspenfs.features.secrets.cli.run import readings
from aspenfs.features.secrets.cli.run.inputs import Inputs
from aspenfs.features.secrets.cli.run.variables import Secret
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN, SETUP_OPTIONS
from tests.support.waiting import DEADLINE_S, pause, wait_for

SMALL_LOG = True
AS_WWW_DATA = ["setpriv", "--reuid=www-data", "--regid=www-data", "--clear-groups"]
# It gets its listening socket as standard input. It loads one module and its page anew for each request.
SERVER = """
import http.server, importlib, json, os, pathlib, socket
from shop import early, late

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        page = pathlib.Path("page").read_text()
        versions = [VERSION, early.VERSION, importlib.reload(late).VERSION, page, os.environ["VERSION"]]
        body = json.dumps([sorted(set(map(int, versions))), os.environ["URL"]]).encode()
        self.wfile.write(b"HTTP/1.0 200 OK\\r\\nContent-Length: %d\\r\\n\\r\\n%b" % (len(body), body))

server = http.server.HTTPServer(None, Handler, bind_and_activate=False)
server.socket = socket.socket(fileno=0)
server.serve_forever()
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, options=SETUP_OPTIONS) as cluster:
        open_secrets(cluster.start())
        cluster[1].aspen("secrets", "allow", "www-data", "secret/db")
        yield cluster


class Project:
    """A repository that is pushed to on the first member, and its services."""

    def __init__(self, cluster, folder):
        self.name = folder.name
        self.work = folder / "work"
        self._cluster = cluster
        self._log = folder / "log"
        self._services = []
        cluster[1].aspen("forge", "create", self.name)
        cluster[1].run("git", "init", "-q", str(self.work))

    def branch(self, number=1):
        return self._cluster[number].mountpoint / "forge" / self.name / "branches/main"

    def push(self, files, options=""):
        for name, text in files.items():
            (self.work / name).parent.mkdir(parents=True, exist_ok=True)
            (self.work / name).write_text(text)
        self._cluster[1].sh(f"""
            remote=$PWD/forge/{self.name}.git; cd {self.work}; git add -A
            git -c user.name=t -c user.email=t@example.org commit -qm change {options}
            git push -qf $remote HEAD:refs/heads/main""")

    def start(self, number, *words, stdin=None):
        """Runs `aspen run` on a member, in the branch's directory app."""
        node = self._cluster[number]
        node.catch_up()
        command = [*AS_WWW_DATA, BIN / "aspen", "run", *words]
        directory = (self.branch(number) / "app").resolve()
        environment = {**node.environment, "PATH": "/usr/bin:/bin", "PWD": str(directory)}
        with self._log.open("ab") as log:
            options = {"cwd": directory, "env": environment, "stdin": stdin, "stdout": log, "stderr": log}
            self._services.append(subprocess.Popen(command, start_new_session=True, **options))

    def log(self):
        return self._log.read_text()

    def wait(self, text):
        assert wait_for(lambda: text in self.log()), self.log()

    def close(self):
        for service in self._services:
            with suppress(ProcessLookupError):
                os.killpg(service.pid, signal.SIGKILL)
            service.wait()


@pytest.fixture
def project(cluster, tmp_path):
    cluster.extend()
    with closing(Project(cluster, tmp_path)) as project:
        yield project


def release(version):
    line = f"VERSION={version}\n"
    return {
        "app/server.py": line + SERVER,
        "app/shop/early.py": line,
        "app/shop/late.py": line,
        "app/page": str(version),
        "app/.env": line + "PASSWORD=changeme\nURL=app:${PASSWORD}@db\n",
    }


def collect_answers(address, answers, done):
    while not done.wait(0.1):
        connection = http.client.HTTPConnection(*address, timeout=DEADLINE_S)
        with closing(connection), suppress(ConnectionError):  # a restart may end a request
            connection.request("GET", "/")
            answers.append(tuple(json.load(connection.getresponse())))


def test_servers_answer_from_one_commit_through_ten_pushes_and_two_rotations(cluster, project):
    def rotate(password):
        cluster[2].aspen("secrets", "put", "secret/db", f"PASSWORD={password}")

    def wait_until_served(version, password):
        wanted = [([version], f"app:{password}@db")]
        assert wait_for(lambda: all(some[-1:] == wanted for some in answers.values())), project.log()

    rotate(password := 0)
    project.push(release(0))
    answers = {node.number: [] for node in cluster}
    done = threading.Event()
    visitors = []
    with ThreadPoolExecutor(len(answers)) as pool:
        try:
            for number, some in answers.items():
                inputs = "--env=secret/db", "--env-file=.env", f"--watch={project.branch(number)}"
                with socket.create_server(("127.0.0.1", 0)) as listener:
                    project.start(number, *inputs, "--", "python3", "-E", "server.py", stdin=listener)
                    visitors.append(pool.submit(collect_answers, listener.getsockname(), some, done))
            wait_until_served(0, password)
            for version in range(1, 11):
                project.push(release(version))
                if version % 2 == 0:
                    wait_until_served(version, password)
                else:
                    pause(version / 4)  # the next push meets another phase of the restart each time
                if version in (4, 7):  # one rotation comes alone, and one among pushes
                    rotate(password := password + 1)
                if version == 4:
                    wait_until_served(version, password)
        finally:
            done.set()
    for visitor in visitors:
        visitor.result()
    assert "Traceback" not in project.log()
    for some in answers.values():
        versions, urls = map(list, zip(*some, strict=True))
        assert {len(one) for one in versions} == {1}
        assert (versions, urls) == (sorted(versions), sorted(urls))


def test_a_check_runs_in_the_new_commit_and_holds_a_bad_one_back(project):
    project.push({"app/page": "good one"})
    code = "import os, signal; print('has', open(os.environ['PWD'] + '/page').read()); signal.pause()"
    project.start(2, f"--watch={project.branch(2)}", "--check=grep -q good page", "python3", "-uc", code)
    project.wait("has good one")
    project.push({"app/page": "bad"})
    project.wait("--check command failed")
    project.push({"app/page": "good two"})
    project.wait("has good two")
    assert "has bad" not in project.log()


def test_equal_files_restart_nothing_until_gc_drops_the_commit(cluster, project):
    project.push({"app/page": "text", "notes": "leaked"})
    project.start(2, f"--watch={project.branch(2)}/app", "--", "sh", "-c", "cat ../notes; exec sleep 999")
    project.wait("leaked")
    project.push({"notes": "purged"}, "--amend")
    pause(4)
    assert "restarting" not in project.log()
    cluster[1].aspen("forge", "gc", project.name, "--prune", "now", "--force")
    project.wait("purged")
    pause(3)
    assert re.findall("restarting.* (.*)", project.log()) == ["gone"]


def test_a_directory_that_cannot_follow_its_branch_is_reported(project):
    project.push({"app/page": "one"})
    project.start(2, "--watch=.", "sleep", "999")
    project.wait("will always start in")
    project.start(2, f"--watch={project.branch(2)}", "--signal=CONT", "sh", "-c", "echo ready; sleep 999")
    project.wait("ready")
    project.push({"app/page": "two"})
    project.wait("a signal cannot change the working directory")


def test_polls_of_a_resting_branch_look_only_at_links_out_of_it(project, tmp_path, monkeypatch):
    (tmp_path / "outside").write_text("one")
    (project.work / "app").mkdir()
    for name, target in {"out": tmp_path / "outside", "in": "page", "lib": "../lib", "loop": "."}.items():
        (project.work / "app" / name).symlink_to(target)
    project.push({"app/page": "one", "lib/code": "one"})
    inputs = Inputs([], [f"{project.branch()}/app"])
    first = inputs.first(waits=False)
    (tmp_path / "outside").write_text("other")
    looked_at = []
    stamp_of = readings.stamp_of
    monkeypatch.setattr(readings, "stamp_of", lambda path: looked_at.append(path) or stamp_of(path))
    state = inputs.read(first)
    assert looked_at == [f"{project.branch()}/app/out"]
    assert not state.has_values_of(first)
    for name, is_watched in ("notes", False), ("lib/code", True):
        project.push({name: "two"})
        assert inputs.read(state).has_values_of(state) is not is_watched


def test_a_push_during_a_reading_mixes_no_commits(project, monkeypatch):
    project.push({".env": "A=1", "page": "1"})
    monkeypatch.chdir(project.branch())
    inputs = Inputs([Secret(f"{project.branch()}/.env", is_env_file=True)], [str(project.branch())])
    first = inputs.first(waits=False)
    project.push({".env": "A=2", "page": "2"})
    pushes = [{".env": "A=3", "page": "3"}]
    read = readings.WatchedFiles.read

    def push_and_read(*arguments):
        if pushes:
            project.push(pushes.pop())
        return read(*arguments)

    monkeypatch.setattr(readings.WatchedFiles, "read", push_and_read)
    state = inputs.read(first)
    assert (state.variables, state.directory.real) == ({b"A": b"3"}, os.path.realpath(project.branch()))
