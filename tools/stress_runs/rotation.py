"""Replaces an intermediate, a root and ten passwords by the manual's text, without a failed connection.

On three members, nginx and PostgreSQL run under `aspen run`, and require client certificates and CRLs. curl,
psql and openssl connect without pause, and check CRLs and OCSP. All commands and configurations come from
docs/certificates.md, docs/replacing-a-ca.md and docs/rotating-passwords.md. Only paths, addresses and
lifetimes differ, and the servers have the accounts that Debian gives them. Each rotation is killed at another
step, then started on two hosts at once, and repeated. At the end a password and a CA leak, and must be
refused and replaced.

It needs root, FUSE, `nginx-light`, `postgresql`, `curl` and `jq`. All servers listen on loopback.
"""

import argparse
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from tests.support.mount.clusters import Node
from tests.support.mount.networks import free_port
from tests.support.mount.sessions import sessions
from tests.support.waiting import wait_for
from tests.support.web.self_signed import make
from tools.harness.dispatch import CLEANUP, ROOT
from tools.harness.fixtures import new_cluster, scratch

QUICK = "--rotations 3 --lifetime 60"
WAIT_S = 180.0
PAUSE_S = 0.5  # between two connections of one client
PERIOD_S = 10  # at least, between two rotations: a run must start within this time
CA_PAGE = "docs/replacing-a-ca.md"
PASSWORD_PAGE = "docs/rotating-passwords.md"
SECRET = "secret/app/postgres"

NGINX_PROGRAM = "/usr/sbin/nginx"
NGINX = """
user www-data;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    {revocations}
    server {{
        listen 127.0.0.1:{port} ssl;
        {tls}
        return 200 "$ssl_client_s_dn";
    }}
}}
"""
# It stands in for `aspen` and `psql` in the script, and numbers their calls. After the call KILL_AFTER it
# kills the whole run, and before the call HANG_BEFORE it waits until the file `resume` exists.
INTERRUPTER = """#!/bin/bash
echo >> $CALLS
call=$(wc -l < $CALLS)
while (( call == ${HANG_BEFORE:-0} )) && ! [ -e resume ]; do touch hanging; sleep 0.5; done
PATH=${PATH#*:} ${0##*/} "$@"
code=$?
(( call != ${KILL_AFTER:-0} )) || kill -KILL 0
exit $code
"""
CALLS = 7  # of a whole rotation
CHANGING_CALL = 5  # the one that changes the password in the database
# A service that connects with the password in its variables, and logs each result.
SERVICE = f"while :; do echo \"$PGUSER $(psql -XAtc 'SELECT current_user' 2>&1)\"; sleep {PAUSE_S}; done"


def blocks(page: str, heading: str) -> list[str]:
    """Returns the code blocks below a heading of the manual."""
    section = (ROOT / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"(?s)```\w+\n(.*?)```", section)


def hba_lines() -> list[str]:
    """Returns the lines of pg_hba.conf: Debian's for its administrator, and those of the two pages."""
    pages = "".join((ROOT / page).read_text() for page in (CA_PAGE, PASSWORD_PAGE))
    return ["local all postgres peer", *re.findall("`(hostssl .*?)`", pages)]


def postgres_programs() -> Path | None:
    servers = Path("/usr/lib/postgresql").glob("*/bin/postgres")
    return max((server.parent for server in servers), default=None)


def age_s(stored: dict) -> int:
    """Returns the age of a secret's version."""
    return int(time.time() - datetime.fromisoformat(stored["metadata"]["created_time"]).timestamp())


def stop(process: subprocess.Popen) -> None:
    """Ends a program that has a session of its own, with its children."""
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(10)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


class Site:
    """Three members with the CAs. nginx runs on the first, PostgreSQL on the second, clients on the third."""

    def __init__(self, postgres: Path, lifetime_s: int) -> None:
        self.postgres, self.lifetime_s = postgres, lifetime_s
        self.home = scratch()
        self.home.chmod(0o755)
        self.ports = {name: free_port() for name in ("http", "https", "db", 1, 2, 3)}
        make(self.home / "member", "localhost")
        self.cluster = new_cluster(3)
        for node in self.cluster:
            tls = f"http_cert={self.home}/member.crt,http_key={self.home}/member.key"
            node.options = f"http=127.0.0.1:{self.ports[node.number]},{tls}"
        self.web, self.db, self.client = self.cluster.start()
        self.sh(self.web, "aspen secrets init --output shares; aspen secrets unseal --cluster < shares")

    def local(self, node: Node, text: str) -> str:
        """Returns a text of the manual with this run's paths, addresses and lifetimes."""
        ports = self.ports
        replacements = {
            "/mnt/aspen": str(node.mountpoint),
            "/usr/local/bin": str(self.home),
            "http://aspen.example.com": f"http://127.0.0.1:{ports['http']}",
            "listen 80;": f"listen 127.0.0.1:{ports['http']};",
            "https://www.example.com": f"--connect-to ::127.0.0.1:{ports['https']} https://www.example.com",
            "host=db.example.com": "host=db.example.com hostaddr=127.0.0.1",
            "PGHOST=db.example.com": "PGHOST=127.0.0.1",
            "ttl=72h": f"ttl={self.lifetime_s}s",
            **{f"10.0.0.{number}:8200": f"127.0.0.1:{ports[number]}" for number in (1, 2, 3)},
        }
        for original, own in replacements.items():
            text = text.replace(original, own)
        return text

    def start(self, node: Node, script: str, user: str | None = None, **streams) -> subprocess.Popen:
        database = {"PGPORT": str(self.ports["db"])}
        environment = {"HOME": str(self.home), "LC_ALL": "C.UTF-8", **node.environment, **database}
        ids = {"user": user, "group": user, "extra_groups": []} if user else {}
        words = ["bash", "-euo", "pipefail", "-c", self.local(node, script)]
        return subprocess.Popen(
            words, cwd=self.home, env=environment, text=True, start_new_session=True, **ids, **streams
        )

    def attempt(self, node: Node, script: str, user: str | None = None) -> tuple[int, str]:
        """Runs a script, and returns its exit code and its output."""
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = self.start(node, script, user, **streams)
        try:
            output = process.communicate(timeout=WAIT_S)[0]
        finally:
            if process.returncode is None:
                stop(process)
        return process.returncode, output

    def sh(self, node: Node, script: str, user: str | None = None) -> str:
        code, output = self.attempt(node, script, user)
        assert code == 0, f"exit code {code} of:\n{script}\n{output}"
        return output

    def serve(self, name: str, node: Node, command: str, user: str | None = None) -> None:
        """Starts a program for the rest of the run, with its output in NAME.log."""
        with (self.home / f"{name}.log").open("a") as log:
            CLEANUP.callback(stop, self.start(node, f"exec {command}", user, stdout=log, stderr=log))

    def log(self, name: str) -> str:
        return (self.home / f"{name}.log").read_text()

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        is_reached = wait_for(lambda: condition() or time.sleep(1), WAIT_S + self.lifetime_s)
        assert is_reached, f"not reached: {what}\n{self.log('nginx')[-2000:]}\n{self.log('postgres')[-2000:]}"

    def set_up(self) -> None:
        root, intermediate = (
            "".join(command for command, _ in session)
            for session in sessions("docs/certificates.md")
            if "config/urls" in "".join(command for command, _ in session)
        )
        certificates, nginx, postgres, runner, _ = blocks(CA_PAGE, "Let servers and clients follow the CAs")
        self.sh(self.web, root + intermediate)
        for engine in ("pki", "issuing"):  # so that the servers must reload for new CRLs too
            self.sh(self.web, f"aspen secrets write {engine}/config/crl expiry={self.lifetime_s}s")
        self.sh(self.client, certificates)
        self.sh(self.web, "mkdir nginx; install -d -m 700 -o postgres db socket")
        revocations, _ = blocks(CA_PAGE, "Serve CRLs and OCSP by plain HTTP")
        text = NGINX.format(revocations=revocations, tls=nginx, port=self.ports["https"])
        (self.home / "nginx/nginx.conf").write_text(self.local(self.web, text))
        for_nginx, for_postgres = re.findall(
            r"\| `(\w+)` \| `(\S+)` \| `(.*)` \|", (ROOT / CA_PAGE).read_text()
        )
        user, name, server = for_nginx
        server += f" -e stderr -p {self.home}/nginx -c nginx.conf"
        self.serve("nginx", self.web, self._filled(runner, name, server), user)
        self.sh(self.db, f"{self.postgres}/initdb --no-sync db", "postgres")
        (self.home / "db/pg_hba.conf").write_text("\n".join(hba_lines()))
        with (self.home / "db/postgresql.conf").open("a") as settings:
            settings.write(self.local(self.db, postgres))
        user, name, _ = for_postgres
        server = f"{self.postgres}/postgres -D db -h 127.0.0.1 -k {self.home}/socket -F"
        self.serve("postgres", self.db, self._filled(runner, name, server), user)
        self.wait("PostgreSQL starts", lambda: "ready to accept" in self.log("postgres"))
        users, _ = blocks(PASSWORD_PAGE, "Create the users")
        self.sql(users)

    def _filled(self, runner: str, name: str, server: str) -> str:
        return runner.replace("NAME", name).replace("SERVER", server)

    def sql(self, text: str) -> None:
        self.sh(self.db, f"psql -X -h {self.home}/socket -v ON_ERROR_STOP=1 <<'END'\n{text}\nEND", "postgres")


class Clients:
    """The manual's clients, which connect again and again, each in a thread."""

    def __init__(self, site: Site) -> None:
        self.site = site
        clients = blocks(CA_PAGE, "Let servers and clients follow the CAs")[-1]
        change_directory, curl, psql = clients.replace("\\\n", "").splitlines()
        _, verify = blocks(CA_PAGE, "Serve CRLs and OCSP by plain HTTP")
        own = "/mnt/aspen/secrets/issuing/roles/app/app/full.pem"
        ocsp = "openssl ocsp -CAfile $roots -issuer chain.pem -cert full.pem -url"
        self.scripts = {
            "curl to nginx": f"{change_directory}; {curl} -sS | grep -x CN=app",
            "psql with a certificate": f"{change_directory}; {psql} -At | grep -x app",
            "CRLs and OCSP by HTTP": (
                f"roots=/mnt/aspen/secrets/issuing/roots.pem; cat {own} > full.pem; {verify}"
                "sed '1,/END/d' full.pem > chain.pem\n"
                f"{ocsp} $(openssl x509 -in full.pem -noout -ocsp_uri) | grep 'full.pem: good'"
            ),
        }
        self.counts = Counter[str]()
        self.failures: list[str] = []
        self._is_ending = threading.Event()
        self._threads = [threading.Thread(target=self._connect, args=(name,)) for name in self.scripts]

    def start(self) -> None:
        self.site.wait("the first connections", self.all_connect)
        CLEANUP.callback(self.stop)
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._is_ending.set()
        for thread in self._threads:
            thread.join()

    def _connect(self, name: str) -> None:
        while not self._is_ending.wait(PAUSE_S):
            try:
                code, output = self.site.attempt(self.site.client, self.scripts[name])
            except subprocess.TimeoutExpired:
                code, output = 1, "no answer"
            self.counts[name] += 1
            if code:
                self.failures.append(f"{time.strftime('%X')} {name}: {output.strip()}")

    def all_connect(self) -> bool:
        return not any(self.site.attempt(self.site.client, script)[0] for script in self.scripts.values())

    def accepted(self, folder: str) -> list[bool]:
        """Returns whether nginx and PostgreSQL accept the certificate in a folder of the run."""
        names = "curl to nginx", "psql with a certificate"
        scripts = (
            self.scripts[name].replace("roles/app/app", f"{self.site.home}/{folder}") for name in names
        )
        return [self.site.attempt(self.site.client, script)[0] == 0 for script in scripts]


class Authorities:
    """Takes the manual's steps, and waits where it says so."""

    def __init__(self, site: Site, clients: Clients) -> None:
        self.site, self.clients = site, clients
        self.create, self.switch, self.check, self.revoke = blocks(CA_PAGE, "Replace an intermediate")

    def sh(self, script: str) -> str:
        return self.site.sh(self.site.web, script)

    def issue(self, folder: str, issuer: str) -> None:
        """Stores a client's certificate of an hour, which does not renew itself."""
        self.sh(
            f"umask 077; mkdir -p {folder}; cd {folder}\n"
            f"aspen secrets write issuing/issuer/{issuer}/issue/app common_name=app exclude_cn_from_sans=true"
            " ttl=1h --json > answer\n"
            "jq -r '.certificate, .ca_chain[]' answer > full.pem; jq -r .private_key answer > key.pem"
        )

    def have_servers_moved(self) -> bool:
        wanted = self.sh("openssl x509 -in new.pem -noout -subject").strip().replace("subject=", "issuer=")
        ports = self.site.ports
        connect = "openssl s_client -connect 127.0.0.1:"
        scripts = f"{connect}{ports['https']}", f"{connect}{ports['db']} -starttls postgres"
        return all(wanted in self.site.attempt(self.site.client, script)[1] for script in scripts)

    def replace_intermediate(self, *, has_leaked: bool = False) -> None:
        site, clients = self.site, self.clients
        self.issue("former", "default")
        self.sh(self.create)
        self.issue("successor", self.sh("cat new.id").strip())
        site.wait("the servers accept the new intermediate", lambda: all(clients.accepted("successor")))
        self.sh(self.switch)
        if not has_leaked:
            site.wait("the certificates move", lambda: site.attempt(site.web, self.check)[0] == 0)
            site.wait("the servers reload", self.have_servers_moved)
        assert all(clients.accepted("former")), "the old intermediate is refused too early"
        self.sh(self.revoke)
        revoked_s = time.monotonic()
        site.wait(
            "the servers move", lambda: self.have_servers_moved() and all(clients.accepted("successor"))
        )
        site.wait("the servers refuse the old intermediate", lambda: not any(clients.accepted("former")))
        print(
            f"new intermediate: the old one was refused {time.monotonic() - revoked_s:.0f} s after revoking"
        )

    def replace_root(self) -> None:
        create, switch, check, revoke = blocks(CA_PAGE, "Replace a root")
        self.sh(create + switch)
        self.replace_intermediate()
        self.sh(check + revoke)
        for engine in ("pki", "issuing"):
            self.sh(f"cmp /mnt/aspen/secrets/{engine}/roots.pem /mnt/aspen/secrets/pki/ca.pem")
        print("new root: it is the only one in roots.pem")

    def leak(self) -> None:
        """Replaces the intermediate without waiting. Only the revocation can renew certificates of a day."""
        for role in ("web", "app"):
            self.sh(f"aspen secrets read issuing/roles/{role} --json | jq '.ttl = 86400' > role.json")
            self.sh(f"aspen secrets write issuing/roles/{role} - < role.json")
        files = "/mnt/aspen/secrets/issuing/files"
        brief = f"find {files} -name cert.pem -exec openssl x509 -checkend 3600 -in {{}} ';'"
        self.site.wait("certificates of a day", lambda: "will expire" not in self.sh(brief))
        self.replace_intermediate(has_leaked=True)
        self.site.wait("all clients connect again", self.clients.all_connect)

    def check_proxy(self) -> None:
        """The plain address serves nothing else, and outlasts a sealed member."""
        url = "http://aspen.example.com/v1"
        for path in ("sys/health", "pki/roles/web", "issuing/issuer/default", "pki/ocsp/../../sys/health"):
            answer = self.sh(f"curl -sS --path-as-is -o /dev/null -w '%{{http_code}}' {url}/{path}")
            assert answer == "404", f"{path} is answered with {answer}"
        self.site.sh(self.site.db, "aspen secrets seal")
        for _ in range(3):
            self.site.sh(self.site.client, self.clients.scripts["CRLs and OCSP by HTTP"])


class Passwords:
    """The manual's script, and a service on each of two members that follows its secret."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.hosts = site.web, site.client
        self._runs = itertools.count()
        script, first_run, service = blocks(PASSWORD_PAGE, "Install the script")
        unit, timer = blocks(PASSWORD_PAGE, "Start the timer")
        self._command = re.search(r"ExecStart=(.*) \d+", unit)[1]
        programs = {"rotate-password": script, "bin/aspen": INTERRUPTER, "bin/psql": INTERRUPTER}
        (site.home / "bin").mkdir()
        for name, text in programs.items():
            (site.home / name).write_text(text)
            (site.home / name).chmod(0o755)
        if shutil.which("systemd-analyze"):
            site.sh(site.web, f"systemd-analyze calendar {re.search('OnCalendar=(.*)', timer)[1]}")
        site.sh(site.web, blocks(PASSWORD_PAGE, "Create the users")[1] + first_run + first_run)
        assert self.stored()["metadata"]["version"] == 2, "the first run, repeated, has rotated again"
        (site.home / "service.sh").write_text(SERVICE)
        site.sh(site.web, "aspen secrets allow www-data secret/app/")
        for node in self.hosts:
            site.serve(
                f"service-{node.number}", node, service.replace("SERVICE", "sh service.sh"), "www-data"
            )
        self._wait_for_services()

    def stored(self) -> dict:
        return json.loads(self.site.sh(self.site.web, f"aspen secrets get {SECRET} --json"))

    def works(self, stored: dict) -> bool:
        login = " ".join(f"{name}={value}" for name, value in stored["data"].items())
        script = f"aspen run --env secret/app/database -- env {login} psql -X -c ''"
        return self.site.attempt(self.site.client, script)[0] == 0

    def run(self, node: Node, due: dict, variables: str = "") -> tuple[int, str]:
        """Runs the unit's command, with the age of the version `due` in place of a week."""
        interrupters = f"env PATH=$PWD/bin:$PATH CALLS=calls-{next(self._runs)} {variables}"
        return self.site.attempt(
            node, f"{self._command.replace(' -- ', f' -- {interrupters} ')} {age_s(due)}"
        )

    def results(self, node: Node) -> list[str]:
        lines = self.site.log(f"service-{node.number}").splitlines()
        return [line for line in lines if line.startswith("app_")]

    def _wait_for_services(self) -> None:
        wanted = [f"{self.stored()['data']['PGUSER']} app"]
        self.site.wait(
            "services follow", lambda: all(self.results(node)[-1:] == wanted for node in self.hosts)
        )

    def rotate(self, count: int) -> None:
        history = [self.stored()]
        with ThreadPoolExecutor(3) as pool:
            CLEANUP.callback((self.site.home / "resume").touch)
            hanging = pool.submit(self.run, self.site.db, history[0], f"HANG_BEFORE={CHANGING_CALL}")
            try:
                self.site.wait("a run hangs", (self.site.home / "hanging").exists)
                for number in range(count):
                    history.append(self._rotate_once(pool, history, number))
                    if number == 2:  # its user is in use again, with a later password
                        (self.site.home / "resume").touch()
                        assert "no rows returned" in hanging.result()[1], hanging.result()
                        assert self.works(history[-1]), "a run that had hung has changed the password"
            finally:
                (self.site.home / "resume").touch()
        print(f"{count} rotations: killed at one step after another, on two hosts at once, repeated")

    def leak(self) -> None:
        """Replaces the password in use, however new it is."""
        leaked = self.stored()
        (command,) = blocks(PASSWORD_PAGE, "Replace a leaked password")
        for _ in range(2):
            self.site.sh(self.site.web, command)
            self._wait_for_services()
        assert not self.works(leaked), "the leaked password still works"
        assert self.works(self.stored()), "the new password fails"

    def _rotate_once(self, pool: ThreadPoolExecutor, history: list[dict], number: int) -> dict:
        due = history[-1]
        call = number % (CALLS + 1) + 1
        if call <= CALLS:  # otherwise both hosts begin without a draft
            code, output = self.run(self.hosts[number % 2], due, f"KILL_AFTER={call}")
            assert code == -signal.SIGKILL, f"the run was not killed after call {call}: {code} {output}"
            assert self.works(due), f"the password in use fails after call {call}"
        outcomes = [*pool.map(lambda node: self.run(node, due), self.hosts), self.run(self.site.db, due)]
        assert not any(code for code, _ in outcomes), outcomes
        new = self.stored()
        assert new["metadata"]["version"] == due["metadata"]["version"] + 1, "not exactly one rotation"
        assert self.works(new), "the new password fails"
        assert self.works(due), "the former password fails"
        assert len(history) < 2 or not self.works(history[-2]), "the password before that still works"
        self._wait_for_services()
        time.sleep(max(0, PERIOD_S - age_s(new)))
        return new


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rotations", type=int, default=10, help="of the password; at least 3")
    parser.add_argument("--lifetime", type=int, default=120, help="seconds, of certificates and CRLs")


def run(arguments: argparse.Namespace) -> int:
    postgres = postgres_programs()
    if postgres is None or not all(map(shutil.which, (NGINX_PROGRAM, "curl", "jq"))):
        arguments.parser.error("a program is missing: apt-get install nginx-light postgresql curl jq")
    if arguments.rotations < 3:
        arguments.parser.error("--rotations must be at least 3")
    site = Site(postgres, arguments.lifetime)
    site.set_up()
    clients = Clients(site)
    clients.start()
    authorities = Authorities(site, clients)
    passwords = Passwords(site)
    with ThreadPoolExecutor(1) as pool:
        rotations = pool.submit(passwords.rotate, arguments.rotations)
        authorities.replace_intermediate()
        authorities.replace_root()
        rotations.result()
    clients.stop()
    for node in passwords.hosts:
        results = passwords.results(node)
        clients.counts["psql with a password"] += len(results)
        clients.failures += [line for line in results if line not in ("app_a app", "app_b app")]
    for name, count in clients.counts.items():
        print(f"{count:5} times: {name}")
    print(f"{len(clients.failures):5} failed", *clients.failures[:20], sep="\n")
    print("a leak, during which connections may fail:")
    passwords.leak()
    authorities.leak()
    authorities.check_proxy()
    return int(bool(clients.failures))
