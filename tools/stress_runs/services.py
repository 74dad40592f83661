"""Runs the services of docs/services.md under systemd, through changes, restarts and outages.

nginx and a service with a secret's variables are set up by that page's own commands. Traefik's file provider,
watchdog and chokidar watch beside them, all as www-data. No request may fail, and each change of another
member must arrive. Then Redis with Type=notify and a server behind a start script go through a rotation, a
typo and a stop, and three hosts take turns.

Needs what `tools/stress boot` needs, and `micromamba` or a static `traefik`.
"""

import argparse
import itertools
import re
import shlex
import shutil
import statistics
import time
from collections import defaultdict
from contextlib import closing

from tests.support.mount.mounting import ROOT
from tests.support.waiting import wait_for
from tools.harness.conda import installed
from tools.stress_runs.boot import UNIT, passes
from tools.stress_runs.container import PACKAGES, Container, add_root_arguments, prepare_root

QUICK = "--minutes 2"
CHANGE_S = 8.0  # between two changes
OUTAGE_S = 30.0
ARRIVAL_S = 45.0  # after which a change counts as missed
WATCHED = ("kv/watched", "files/watched", "secrets/secret/watched")

# The members b and c are behind the link `near`.
CLUSTER = f"""
ip netns add others
ip link add near type veth peer name far netns others
ip address add 10.0.0.1/24 dev near; ip link set near up
ip -n others address add 10.0.0.2/24 dev far; ip -n others link set far up; ip -n others link set lo up
aspen install-system
aspen init demo /mnt/aspen --listen 10.0.0.1:7420 -o unseal=/etc/aspenfs/unseal.key
aspen secrets init --output /root/shares
aspen secrets opener add box /etc/aspenfs/unseal.key
umount /mnt/aspen
systemctl enable --now {UNIT}
port=7420
for name in b c; do
    aspen ticket create -q | nsenter --net=/run/netns/others aspen join - /mnt/$name --name $name \\
        --state-dir /srv/$name --listen 10.0.0.2:$port -o unseal=/etc/aspenfs/unseal.key
    port=$((port + 1))
done
"""
CHANGE = """
cd /mnt/b
sed -i 's/return 200 .*/return 200 "{value} ";/' kv/web/nginx.conf
echo '{{"DB_USER": "{value} $HOME", "DB_PASSWORD": "{value}"}}' > secrets/secret/app/env
cat > kv/traefik/routes.yml <<'END'
http:
  routers: {{all: {{rule: PathPrefix(`/`), service: files, middlewares: [mark]}}}}
  middlewares: {{mark: {{headers: {{customResponseHeaders: {{X-Value: {value}}}}}}}}}
  services: {{files: {{loadBalancer: {{servers: [url: "http://127.0.0.1:8001"]}}}}}}
END
for folder in {watched}; do {write}; done
"""
WRITES = (
    "echo {value} > $folder/same",
    "echo {value} > $folder/new; mv $folder/new $folder/same",
    "rm -f $folder/v*; echo {value} > $folder/{value}",
)
WATCHDOG = """
import contextlib, pathlib, sys, watchdog.observers
class Handler:
    def dispatch(self, event):
        if event.event_type in ("closed", "moved"):
            path = pathlib.Path(getattr(event, "dest_path", "") or event.src_path)
            with contextlib.suppress(FileNotFoundError):
                print(path.parent, path.read_text().strip(), "", flush=True)
observer = watchdog.observers.Observer()
for folder in sys.argv[1:]:
    observer.schedule(Handler(), folder)
observer.start()
print("ready", flush=True)
observer.join()
"""
CHOKIDAR = """
const show = file => fs.readFile(file, "utf8", (error, text) => {
    if (error && error.code != "ENOENT") throw error;
    if (text) console.log(path.dirname(file), text.trim(), "");
});
require("chokidar").watch(process.argv.slice(1), {awaitWriteFinish: {stabilityThreshold: 200}})
    .on("add", show).on("change", show).on("ready", () => console.log("ready"));
"""
TRAEFIK = (
    "traefik --global.checkNewVersion=false --global.sendAnonymousUsage=false"
    " --entryPoints.web.address=127.0.0.1:8000 --providers.file.directory=/mnt/aspen/kv/traefik"
)
# Each request has a handshake of its own, so an expired certificate fails it.
CURL = (
    "curl --silent --no-buffer --no-sessionid --header Connection:close --max-time 30"
    " --cacert /etc/ca.pem --connect-to ::127.0.0.1:"
)
RESULT = "%{stderr}%header{x-value} status=%{http_code} exit=%{exitcode} seconds=%{time_total}\\n"
URLS = {"nginx": "https://www.example.com:8443/", "traefik": "http://127.0.0.1:8000/nginx.conf"}

REDIS = """#!/bin/sh
exec redis-server --supervised systemd --dir /var/lib/db --bind 127.0.0.1 --requirepass "$PASSWORD"
"""
SERVER = """import http.server, os, signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: (time.sleep(1), print("saved", os.environ["PASSWORD"]), sys.exit()))
server = http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), http.server.SimpleHTTPRequestHandler)
print("serving", os.environ["PASSWORD"], flush=True)
server.serve_forever()
"""
START = "#!/bin/sh\ncd /opt\npython3 server.py $1\n"
LOGIN = """#!/bin/sh
redis-cli --no-auth-warning --user app --pass "$PASSWORD" ping | grep -q PONG && /opt/start $1
"""
# systemd's own proxy takes its socket from systemd, and feeds the watchdog.
ACTIVATED = """
systemd-run --unit=front --uid=www-data --socket-property=ListenStream=127.0.0.1:8009 -p WatchdogSec=15s \\
    aspen run --env secret/app/db --restart /lib/systemd/systemd-socket-proxyd 127.0.0.1:8010
curl --silent --fail http://127.0.0.1:8009
"""
HOSTS = {"aspen": 8011, "b": 8012, "c": 8013}  # mounts below /mnt, and their servers' ports


class Services:
    """The container with three members, and the services on the first."""

    def __init__(self, box: Container, without: str | None) -> None:
        self.box, self.changes, self.units = box, 0, ["web", UNIT]
        self.delays_s: dict[str, list[float]] = defaultdict(list)
        box.sh(CLUSTER)
        box.write("/etc/systemd/system/app.service.d/log.conf", "[Service]\nStandardOutput=append:/app.log\n")
        *blocks, change, look = re.findall(r"(?s)```sh\n(.*?)```", (ROOT / "docs/services.md").read_text())
        for block in (*blocks, change):
            box.sh(block)
        assert wait_for(lambda: time.sleep(1) or "two" in box.sh(look, check=False).split(), ARRIVAL_S), look
        if without != "inotify":  # which only the other watchers need
            box.sh(f"aspen restart -o inotify{',outage_reads=' if without else ''}")
        box.sh(f"cd /mnt/b; mkdir kv/traefik {' '.join(WATCHED)}; cat secrets/pki/ca.pem > /etc/ca.pem")
        box.sh("aspen secrets allow www-data secret/watched/")
        self.change()
        folders = [f"/mnt/aspen/{folder}" for folder in WATCHED]
        self.start("watchdog", "python3", "-c", WATCHDOG, *folders)
        self.start("chokidar", "node", "-e", CHOKIDAR, *folders)
        # Behind Traefik, each request reads from the mount.
        self.start("files", "python3", "-m", "http.server", "-b127.0.0.1", "-d/mnt/aspen/kv/web", "8001")
        self.start("proxy", *TRAEFIK.split())
        box.sh(f"{CURL} --fail --retry 60 --retry-delay 1 --retry-all-errors {URLS['traefik']}")
        # The page's own answer ends in a newline, which would count as a failed request.
        box.sh(f"until {CURL} {URLS['nginx']} | grep -q v1; do sleep 0.5; done")
        assert wait_for(
            lambda: "ready" in self.log("watchdog") and "ready" in self.log("chokidar"), ARRIVAL_S
        )
        for name, url in URLS.items():
            body = "-o/dev/null" if name == "traefik" else "-o-"
            self.start(name, *CURL.split(), "--rate", "2/s", "-w", RESULT, body, f"{url}?[1-9999999]")
        self.invocations = self.running()

    def start(self, name: str, *command: str) -> None:
        options = f"--unit=stress-{name} --uid=www-data -p StandardOutput=append:/{name}.log"
        self.box.sh(f"touch /{name}.log; systemd-run {options} {shlex.join(command)}")
        self.units.append(f"stress-{name}")

    def log(self, name: str) -> str:
        return self.box.read(f"/{name}.log")

    def running(self) -> str:
        return self.box.sh(f"systemctl show -p Id,InvocationID,Result {' '.join(self.units)}")

    def change(self) -> None:
        """Changes every key and secret on the member b."""
        self.changes += 1
        value = f"v{self.changes}"
        write = WRITES[self.changes % len(WRITES)].format(value=value)
        self.box.sh(CHANGE.format(value=value, watched=" ".join(WATCHED), write=write))

    def restart(self) -> None:
        self.box.sh(f"systemctl reload --no-block {UNIT}")
        self.change()
        self.box.sh(f"while systemctl list-jobs | grep -q {UNIT}; do sleep 0.5; done")
        assert self.box.show(UNIT, "ReloadResult") == "success", "the restart has failed"

    def outage(self) -> None:
        """Cuts the first member off. Its services start and reload meanwhile, and the majority goes on."""
        self.box.sh("ip -n others link set far down")
        end_s = time.monotonic() + OUTAGE_S
        time.sleep(OUTAGE_S / 2)
        self.box.sh("systemctl restart app; systemctl reload web")
        assert "outage_reads" in (status := self.box.sh("aspen status", check=False)), status
        self.change()
        time.sleep(max(0, end_s - time.monotonic()))
        self.box.sh("ip -n others link set far up")

    def seal(self) -> None:
        """Makes a change while the first member is sealed, and starts a service, which must wait."""
        self.box.sh("aspen secrets seal")
        self.change()
        self.box.sh("systemctl restart app; until grep -q 'sealed; waiting' /app.log; do sleep 0.5; done")
        self.box.sh("awk '/^share [123]:/ { print $3 }' /root/shares | aspen secrets unseal")

    def requests(self, name: str) -> list[str]:
        return self.log(name).split("\n")[:-1]

    def check(self, event: str) -> None:
        """Waits until the last change has arrived everywhere. No request may have failed, and no unit."""
        value, began_s = f"v{self.changes} ", time.monotonic()
        missing = {("nginx", value), ("traefik", value), ("app", f"connecting as {value}$HOME")}
        missing |= {(name, f"{folder} {value}") for name in ("watchdog", "chokidar") for folder in WATCHED}
        while missing := {(name, text) for name, text in missing if text not in self.log(name)}:
            assert time.monotonic() < began_s + ARRIVAL_S, f"missed after the {event}: {sorted(missing)}"
            time.sleep(0.2)
        self.delays_s[event].append(time.monotonic() - began_s)
        for name in URLS:
            failed = [line for line in self.requests(name) if "status=200 exit=0 " not in line]
            assert not failed, f"{len(failed)} requests to {name} have failed: {failed[:5]}"
        assert self.running() == self.invocations, f"a unit has ended:\n{self.running()}"

    def run(self, minutes: float) -> None:
        began_s = time.monotonic()
        events = [self.change, self.restart, self.change, self.change, self.outage, *[self.change] * 12]
        for event in itertools.cycle(events):
            if (now_s := time.monotonic()) > began_s + 60 * minutes:
                break
            if event != self.change:
                print(f"{now_s - began_s:4.0f} s: {event.__name__}")
            event()
            self.check(event.__name__)
            time.sleep(max(0, now_s + CHANGE_S - time.monotonic()))
        self.box.sh("! grep -A20 ' ERROR ' /var/lib/aspenfs/daemon.log /srv/?/daemon.log")
        # nginx serves on after a failed reload, and a failed unit is started again.
        self.box.sh("! journalctl --unit=web --unit=app | grep -E 'emerg|Failed with'")
        self.seal()
        self.check("seal")
        for name, delays_s in self.delays_s.items():
            figures = f"median {statistics.median(delays_s):.1f} s, at most {max(delays_s):.1f} s"
            print(f"{name} ({len(delays_s)}), until all services had the new values: {figures}")
        for name in URLS:
            times_s = [float(line.rpartition("=")[2]) for line in self.requests(name)]
            print(f"{len(times_s)} requests to {name}, none failed; the longest took {max(times_s):.1f} s")


class Mishaps:
    """Rotations, mistakes and stops, beside the nginx of `Services`."""

    def __init__(self, services: Services) -> None:
        self.services, self.box = services, services.box
        for name, text in {"redis": REDIS, "server.py": SERVER, "start": START, "login": LOGIN}.items():
            self.box.write(f"/opt/{name}", text, 0o755)

    def start(self, unit: str, words: str, *settings: str) -> None:
        settings += (
            "KillMode=mixed",
            "Restart=always",
            "RestartSec=10s",
            f"StandardOutput=append:/{unit}.log",
        )
        options = f"--unit={unit} --uid=www-data -p {' -p '.join(settings)}"
        self.box.sh(f"touch /{unit}.log; systemd-run {options} aspen run --restart {words}")

    def store(self, name: str, password: str, end: str = "}") -> None:
        self.box.sh(f"""echo '{{"PASSWORD": "{password}"{end}' > /mnt/b/secrets/secret/app/{name}""")

    def expect(self, unit: str, text: str, count: int = 1) -> None:
        log = self.services.log
        assert wait_for(lambda: log(unit).count(text) >= count, 2 * ARRIVAL_S), f"no {text!r} in {log(unit)}"

    def redis(self, password: str, command: str) -> str:
        return self.box.sh(f"redis-cli --no-auth-warning -a {password} {command}")

    def start_redis(self) -> None:
        self.start("db", "--env secret/app/db /opt/redis", "Type=notify", "StateDirectory=db")

    def rotation(self) -> None:
        self.store("db", "one")
        self.start_redis()
        self.start("script", "--env secret/app/db /opt/start 8010")
        self.expect("script", "serving one")
        self.box.sh(ACTIVATED)
        self.redis("one", "set first kept")
        self.store("db", "two")
        self.expect("script", "saved one\nserving two")
        self.expect("db", "Ready to accept", 2)
        assert self.redis("two", "get first") == "kept"
        for unit in ("db", "script"):
            assert (self.box.show(unit, "SubState"), self.box.show(unit, "NRestarts")) == ("running", "0"), (
                unit
            )

    def typo(self) -> None:
        self.store("db", "three", ",")  # a text that could still be completed is stored
        self.box.sh(
            "cd /mnt/b/kv/web; install -m 600 nginx.conf notes; sed -i.bak s/^events/event/ nginx.conf"
        )
        self.box.sh("until journalctl --unit=web | grep -q 'check command failed'; do sleep 1; done")
        for unit in ("db", "script"):
            self.expect(unit, "has lost all its fields")
        self.store("db", "two")
        self.box.sh("cd /mnt/b/kv/web; mv nginx.conf.bak nginx.conf")
        self.services.change()
        self.services.check("typo")
        for unit in ("db", "script"):
            assert self.services.log(unit).count("restarting") == 1, self.services.log(unit)

    def stop(self) -> None:
        self.redis("two", "set second kept")
        self.box.sh(f"systemctl stop {' '.join(self.services.units[2:])} db script web")
        assert "saved two" in self.services.log("script"), self.services.log("script")
        self.box.sh("! journalctl -u web -u db -u script | grep -E 'Failed with|Killing process'")
        self.start_redis()
        assert self.redis("two", "get second") == "kept"

    def turns(self) -> None:
        """Each member's server logs in to Redis, which knows all passwords but the wrong one."""
        self.redis("two", "acl setuser app on +ping '>first' '>second' '>third'")
        self.store("login", "first")
        self.box.sh("install -o www-data -m 644 /dev/null /mnt/aspen/kv/app.turns")
        for host, port in HOSTS.items():
            words = f"--env /mnt/{host}/secrets/secret/app/login --turns /mnt/{host}/kv/app.turns"
            self.start(f"on-{host}", f"{words} /opt/login {port}")
            self.expect(f"on-{host}", "serving first")
        self.store("login", "second")
        self.two_serve_until("restarting", 1)
        self.box.sh(f"systemctl reload --no-block {UNIT}")
        self.two_serve_until("serving second", 3)
        self.store("login", "wrong")
        self.two_serve_until("has failed: store other values", 2)
        self.two_serve_until("WRONGPASS", 3)  # systemd starts the failed one again and again
        assert sum("WRONGPASS" in self.services.log(f"on-{host}") for host in HOSTS) == 1
        self.store("login", "third")
        for host in HOSTS:
            self.expect(f"on-{host}", "serving third")

    def activation(self) -> None:
        """The proxy has been restarted by the rotation, and has outlived its watchdog's period since."""
        self.start("script", "--env secret/app/db /opt/start 8010")
        self.expect("script", "serving two", 2)
        self.box.sh("curl --silent --fail http://127.0.0.1:8009")
        journal = self.box.sh("journalctl --unit=front")
        assert (journal.count("restarting the program"), "Failed with" in journal) == (1, False), journal

    def two_serve_until(self, text: str, count: int) -> None:
        urls = " ".join(f"http://127.0.0.1:{port}/start" for port in HOSTS.values())
        end_s = time.monotonic() + 3 * ARRIVAL_S
        while (logs := "".join(self.services.log(f"on-{host}") for host in HOSTS)).count(text) < count:
            assert self.box.sh(f"curl --silent {urls}", check=False).count("server.py") >= 2, logs
            assert time.monotonic() < end_s, f"no {text!r} in {logs}"
            time.sleep(0.5)

    def run(self) -> None:
        for step in (self.rotation, self.typo, self.stop, self.turns, self.activation):
            step()
            print(f"{step.__name__}: passed")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=15.0, help="after the set-up")
    parser.add_argument("--without", choices=("inotify", "outage_reads"), help="to see the run fail")
    add_root_arguments(parser, "services-root")


def run(arguments: argparse.Namespace) -> int:
    traefik = shutil.which("traefik") or installed("traefik", "3.7.1")
    prepare_root(arguments, f"{PACKAGES},nginx,nodejs,node-chokidar,python3-watchdog,redis-server")
    if not (arguments.root / "usr/bin/redis-server").exists():
        arguments.parser.error(f"{arguments.root} lacks Redis: remove it, so that it is made again")

    def services(box: Container) -> None:
        running = Services(box, arguments.without)
        running.run(arguments.minutes)
        Mishaps(running).run()

    with closing(Container()) as box:
        box.install(arguments.root)
        shutil.copy(traefik, box.root / "usr/local/bin")
        (box.root / "etc/systemd/system/redis-server.service").symlink_to("/dev/null")
        box.boot()
        return 0 if passes("services", services, box) else 1
