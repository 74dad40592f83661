"""A real Gitea, new and on a port of loopback, for `tools/stress gitea-import` and `tools/bench gitea`.

It runs as the user nobody, with SQLite and the host's git. Everything that would contact another host is off.
"""

import http.client
import json
import os
import pwd
import re
import secrets
import shutil
import subprocess
from contextlib import closing, suppress
from urllib.parse import urlencode

from tests.support.forge.gits import git
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for
from tools.harness.conda import installed
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import scratch

VERSION = "1.25.5"
_FORM_TYPE = "multipart/form-data; boundary=boundary"
_SETTINGS = """\
RUN_USER = nobody
RUN_MODE = prod
WORK_PATH = {home}
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
ROOT_URL = http://127.0.0.1:{port}/
DISABLE_SSH = true
OFFLINE_MODE = true
LFS_START_SERVER = true
[database]
DB_TYPE = sqlite3
PATH = {home}/gitea.db
SQLITE_JOURNAL_MODE = WAL
[security]
INSTALL_LOCK = true
[picture]
DISABLE_GRAVATAR = true
ENABLE_FEDERATED_AVATAR = false
[cron]
ENABLED = false
[cron.update_checker]
ENABLED = false
[actions]
ENABLED = false
[openid]
ENABLE_OPENID_SIGNIN = false
[log]
MODE = console
LEVEL = Warn
"""


def find_gitea():
    """The program on the PATH, or else conda-forge's, which is installed in the user's cache once."""
    return shutil.which("gitea") or str(installed("gitea", VERSION))


def _form(field, name, content):
    """The body of a form with one file, whose type is `_FORM_TYPE`."""
    head = f'--boundary\r\nContent-Disposition: form-data; name="{field}"; filename="{name}"\r\n\r\n'
    return head.encode() + content + b"\r\n--boundary--\r\n"


class Browser:
    """One kept connection with cookies, signed in by the form at `path`. It loads no styles or scripts."""

    def __init__(self, port, path, **fields):
        self._connection, self._cookies = http.client.HTTPConnection("127.0.0.1", port, timeout=300), {}
        CLEANUP.callback(self._connection.close)
        assert self.post(path, path, **fields) in (302, 303), f"the sign-in at {path} failed"

    def ask(self, path, body=None, headers=()):
        """Status and body of a GET, or with a body of a POST."""
        headers = {"Cookie": "; ".join(map("=".join, self._cookies.items())), **dict(headers)}
        for is_last in (False, True):
            try:
                self._connection.request("GET" if body is None else "POST", path, body, headers)
                answer = self._connection.getresponse()
                break
            except ConnectionError:  # the server has closed an idle connection
                self._connection.close()
                if is_last:
                    raise
        for line in answer.headers.get_all("Set-Cookie") or []:
            name, _, self._cookies[name] = line.split(";")[0].partition("=")
        return answer.status, answer.read()

    def post(self, page, path, /, **fields):
        """The status after sending a form, with the hidden fields of `page`."""
        hidden = dict(re.findall(r'type="hidden" name="([^"]+)" value="([^"]*)"', self.ask(page)[1].decode()))
        origin = f"http://127.0.0.1:{self._connection.port}"
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Origin": origin}
        return self.ask(path, urlencode(hidden | fields), headers)[0]

    def upload(self, page, path, name, content):
        """The UUID of a file that is sent as the editor on `page` sends it."""
        self.ask(page)
        headers = {"Content-Type": _FORM_TYPE, "X-Csrf-Token": self._cookies["_csrf"]}
        return json.loads(self.ask(path, _form("file", name, content), headers)[1])["uuid"]


class Gitea:
    """It lasts as long as the run. `settings` are more lines for its app.ini. Its admin is ann."""

    def __init__(self, settings=""):
        home, nobody = scratch(), pwd.getpwnam("nobody")
        self.port, self.password = free_port(), secrets.token_hex(12)
        self.url = f"http://127.0.0.1:{self.port}"
        shutil.copy(find_gitea(), home / "gitea")  # nobody cannot enter root's cache
        (home / "app.ini").write_text(_SETTINGS.format(home=home, port=self.port) + settings)
        for path in (home, home / "app.ini"):
            os.chown(path, nobody.pw_uid, nobody.pw_gid)
        self._command = [home / "gitea", "--config", home / "app.ini", "--work-path", home]
        self._as_nobody = {
            "user": nobody.pw_uid,
            "group": nobody.pw_gid,
            "extra_groups": [],
            "cwd": home,
            "env": {"HOME": str(home), "USER": "nobody", "PATH": "/usr/bin:/bin"},
        }
        self._run("migrate")
        self.tokens = {}
        self.add_user("ann", "--admin")
        with (home / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [*self._command, "web"], stdout=log, stderr=log, **self._as_nobody
            )
        CLEANUP.callback(self.process.wait)
        CLEANUP.callback(self.process.kill)
        assert wait_for(self._answers, 120), f"Gitea did not start:\n{(home / 'log').read_text()}"

    def _run(self, *words):
        return subprocess.check_output([*self._command, *words], text=True, **self._as_nobody)

    def _answers(self):
        with suppress(OSError):
            return self.send("GET", "/version")[0] == 200
        return False

    def add_user(self, name, *options):
        printed = self._run(
            *("admin", "user", "create", "--username", name, "--password", self.password, *options),
            *("--email", f"{name}@example.org", "--must-change-password=false", "--access-token"),
        )
        self.tokens[name] = re.search(r"[0-9a-f]{40}", printed)[0]

    def new_token(self, user, scopes):
        options = ("--username", user, "--token-name", secrets.token_hex(4), "--scopes", scopes, "--raw")
        return self._run("admin", "user", "generate-access-token", *options).split()[-1]

    def connect(self):
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=120)

    def send(self, method, path, body=None, user="ann", kind="application/json"):
        """Status and body of the answer to a request below /api/v1."""
        headers = {"Authorization": f"token {self.tokens[user]}", "Content-Type": kind}
        with closing(self.connect()) as connection:
            connection.request(method, f"/api/v1{path}", body, headers)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def api(self, method, path, user="ann", /, **fields):
        """The JSON of the answer to a request that must succeed."""
        status, body = self.send(method, path, json.dumps(fields) if fields else None, user)
        assert status < 300, f"{method} {path}: {status} {body[:300]!r}"
        return json.loads(body or "null")

    def attach(self, path, name, content):
        """The UUID of a new attachment of the issue, comment or release at `path`."""
        target = f"{path}/assets?{urlencode({'name': name})}"
        status, body = self.send("POST", target, _form("attachment", "a.txt", content), kind=_FORM_TYPE)
        assert status == 201, f"{path}: {status} {body[:300]!r}"
        return json.loads(body)["uuid"]

    def browser(self):
        return Browser(self.port, "/user/login", user_name="ann", password=self.password)

    def push(self, work, name, *refspecs, user="ann"):
        """Pushes, and waits until Gitea has worked off the push."""
        git(work, "push", "-q", self.remote(name, user), *refspecs)
        self.settle()

    def settle(self):
        self._run("manager", "flush-queues")

    def remote(self, name, user="ann"):
        """The URL of a repository, with a user's token."""
        return f"http://{user}:{self.tokens[user]}@127.0.0.1:{self.port}/{name}.git"
