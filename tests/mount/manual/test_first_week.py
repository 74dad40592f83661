"""Types docs/first-week.md on three members and two laptops, after the commands of docs/production.md.

Each host has its own network, name and /etc, with real accounts and sudo. None runs systemd, so the members
are set up with `--no-unit` and have no backup timer, and the test itself starts the command of the page's
unit. `tools/stress services` runs such units under systemd.
"""

import os
import re
import shlex
import signal
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import read_pid
from tests.support.mount.networks import HostNetwork
from tests.support.mount.sessions import pattern, read_page
from tests.support.waiting import wait_for

SMALL_LOG = True
pytestmark = [pytest.mark.needs("mounts", "networks", "tracing"), pytest.mark.timeout(600)]
# The account that types at each host. A host's name is its prompt on the page.
USERS = {"a": "ann", "b": "ann", "c": "ann", "ann": "ann", "kim": "kim"}
UIDS = {"ann": 4101, "kim": 4102}
KIMS_PASSWORD = "correct-horse-9"
ROTATED_PASSWORD = "battery-staple-7"
STEP = re.compile(r"(?m)^(\w+)\$ (.*\n(?:>.*\n)*)((?:(?!\w+\$ |```).*\n)*)")
NEW_HOST = """
cd {base}
mkdir etc && mount -t tmpfs none etc && cp -a /etc/. etc && mount --bind etc /etc
echo {name} > /proc/sys/kernel/hostname
echo 127.0.0.1 localhost {name} > /etc/hosts
mkdir -p /etc/systemd/system
sed -i -E '/^(ann|kim|developers):/d' /etc/passwd /etc/group
echo {user}:*:{uid}:{uid}::{base}/home:/bin/sh >> /etc/passwd
echo {user}:*:{uid}: >> /etc/group
printf 'Defaults !env_reset, !syslog\\nann ALL=(ALL) NOPASSWD: ALL\\n' > /etc/sudoers
mkdir home
printf '[user]\\nname = {user}\\nemail = {user}@example.org\\n' > home/.gitconfig
echo {base}/home > home/.directory
chown -R {user}: home
"""
SPAN = r"(--before \d+ --through \d+)"


def as_user(user):
    return ["setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups"]


class Team:
    """The five hosts, and a shell on each."""

    def __init__(self, cluster, cleanup):
        self.hosts = dict(zip(USERS, cluster, strict=True))
        self.cleanup = cleanup
        self.screen = ""  # all output so far, from which people paste
        self.service = None
        for name, host in self.hosts.items():
            user = USERS[name]
            host.run("sh", "-ec", NEW_HOST.format(base=host.base, name=name, user=user, uid=UIDS[user]))
            # Where the machine has a namesake of the tests' people, the variable would hide this /etc.
            host.extra = {"HOME": str(host.base), "ASPEN_ACCOUNTS_DIR": ""}

    def last(self, expression):
        return re.findall(expression, self.screen)[-1]

    @property
    def url(self):
        return self.last(r"aspen login (\S+) --user ann")

    def follow_production(self):
        a = self.hosts["a"]
        a.aspen("setup", "demo", str(a.mountpoint), "--no-unit")
        for host in (self.hosts["b"], self.hosts["c"]):
            ticket = a.aspen("ticket", "create", "--setup", "--quiet").decode().strip()
            host.aspen("join", ticket, str(host.mountpoint), "--no-unit")
        for host in self.hosts.values():
            host.pid = read_pid(host.state / "daemon.pid")
        for command in ("account add ann --admin --same-person", "forge create team/app --writer ann"):
            assert command in read_page("docs/production.md")
            self.screen += a.aspen(*command.split()).decode()
        self.expect("ann", self.last("aspen login .*"), "…\n", self.last("password: (.*)"))
        self.expect("ann", f"git clone {self.url}/forge/team/app.git", "…\n")

    def run(self, prompt, command, typed=""):
        """Returns the exit code and output of a command. It starts in the directory of the previous one."""
        host = self.hosts[prompt]
        user = USERS[prompt]
        command = command.replace("/mnt/aspen", str(host.mountpoint))
        script = f"exec 2>&1; cd $(< ~/.directory); trap 'pwd > ~/.directory' EXIT\n{command}"
        # sshd sets the login uid, by which aspenfs knows who is behind sudo.
        login = ["sh", "-ec", f'echo {UIDS[user]} > /proc/self/loginuid; HOME={host.base}/home "$@"', "-"]
        shell = [*login, *as_user(user), "bash", "-o", "pipefail", "-c", script]
        done = host.run(*shell, stdin=typed.encode(), check=False)
        output = re.sub(r"[ \r]+\n", "\n", (done.stdout + done.stderr).decode())
        self.screen += output
        return done.returncode, output

    def gives(self, prompt, command, expected, typed=""):
        code, output = self.run(prompt, command, typed)
        return bool(code) == ("# fails" in command) and re.fullmatch(pattern(expected), output)

    def expect(self, prompt, command, expected, typed=""):
        start = len(self.screen)
        assert self.gives(prompt, command, expected, typed), f"{prompt}$ {command}\n{self.screen[start:]}"

    def type_day(self, steps):
        for prompt, lines, expected in steps:
            command = re.sub(r"\n> ?", "\n", lines)
            if command.startswith("aspen login"):
                self.accept_invitation()
                self.expect(prompt, self.last("aspen login .*"), expected, KIMS_PASSWORD)
            elif command.startswith("sudo systemctl enable --now"):
                self.start_service(prompt, command.split()[-1])
            elif command.startswith("curl"):
                self.await_answer(prompt, command, expected)
            elif command.startswith("sudo aspen kv rollback"):
                self.expect(prompt, re.sub(SPAN, self.last(SPAN), command), expected)
            elif command.startswith("aspen secrets patch"):
                # Without a terminal, the prompt warns first, and then reads standard input.
                self.expect(prompt, f"setsid --wait {command}", f"…\n{expected}", f"{ROTATED_PASSWORD}\n")
            else:
                self.expect(prompt, command, expected)

    def await_answer(self, prompt, command, expected):
        assert wait_for(lambda: self.gives(prompt, command, expected)), self.screen[-300:]

    def accept_invitation(self):
        """Sends the form of the link's page from Kim's laptop."""
        form = {
            "password_link": self.last(r"\S+/invitation#\S+"),
            "new_password": KIMS_PASSWORD,
            "repeated_password": KIMS_PASSWORD,
            "action": "without-factor",
        }
        laptop = self.hosts["kim"]
        authority = laptop.base / "ca.pem"
        authority.write_text(self.hosts["a"].sh("cat secrets/aspen-https/ca.pem"))
        command = ["curl", "-fsS", "--cacert", str(authority), "-H", f"Origin: {self.url}"]
        for name, value in form.items():
            command += ["--data-urlencode", f"{name}={value}"]
        laptop.run(*command, f"{self.url}/invitation/accept")

    def start_service(self, prompt, name):
        host = self.hosts[prompt]
        unit = host.run("cat", f"/etc/systemd/system/{name}.service").stdout.decode().replace("\\\n", "")
        settings = dict(re.findall(r"(?m)^(\w+)=(.*)", unit))
        place = host.network.place(host.number)
        command = [*place, *as_user(settings["User"]), *shlex.split(settings["ExecStart"])]
        self.service = subprocess.Popen(command, env=os.environ | host.environment, start_new_session=True)
        self.cleanup.callback(self.stop_service)

    def stop_service(self):
        with suppress(ProcessLookupError):
            os.killpg(self.service.pid, signal.SIGKILL)
        self.service.wait()

    def service_variables(self):
        """Returns the environment of the process that listens on the service's port."""
        listener = self.hosts["b"].run("ss", "-Hltp", "sport = 8000").stdout.decode()
        pid = re.search(r"pid=(\d+)", listener)[1]
        return Path(f"/proc/{pid}/environ").read_text().split("\0")


@pytest.fixture
def team():
    network = HostNetwork(len(USERS), whole=True)
    with Cluster(len(USERS), network=network) as cluster, ExitStack() as cleanup:
        yield Team(cluster, cleanup)


def test_the_service_gets_each_change_and_the_offboarded_colleague_is_refused(team):
    sections = read_page("docs/first-week.md").split("\n## ")
    monday, tuesday, wednesday, thursday, friday, last_day = filter(None, map(STEP.findall, sections))
    team.follow_production()

    team.type_day(monday)
    kims_login = team.last("aspen login .*")

    team.type_day(tuesday)
    assert "DB_PASSWORD=hunter2" in team.service_variables()
    team.expect("c", "cat /mnt/aspen/secrets/secret/app/env # fails", "…No such file or directory\n")

    team.type_day(wednesday)
    team.expect("kim", "aspen secrets put secret/app/env DB_USER=kim # fails", "…denied…\n…\n")

    team.type_day(thursday)
    unreviewed = "git commit -qm unreviewed --allow-empty && git push # fails"
    team.expect("kim", unreviewed, "…\n…approved patches only…\n…\n")

    team.type_day(friday)

    team.type_day(last_day)
    assert f"DB_PASSWORD={ROTATED_PASSWORD}" in team.service_variables()
    team.expect("kim", "GIT_TERMINAL_PROMPT=0 git fetch # fails", "…\n…revoked\n…\n")
    team.expect("kim", f"{kims_login} # fails", "…invalid username or password…\n…\n", KIMS_PASSWORD)
