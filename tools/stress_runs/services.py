"""Runs the services of docs/services.md under systemd, through changes, restarts and outages.

nginx and a service with a secret's variables are set up by that page's own commands. Traefik's file provider,
watchdog and chokidar watch beside them, all as www-data. No request may fail, and each change of another
member must arrive. Needs what `tools/stress boot` needs, and `micromamba` or a static `traefik`.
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
(umask 077; aspen secrets init > /root/shares)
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


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=15.0, help="after the set-up")
    parser.add_argument("--without", choices=("inotify", "outage_reads"), help="to see the run fail")
    add_root_arguments(parser, "services-root")


def run(arguments: argparse.Namespace) -> int:
    traefik = shutil.which("traefik") or installed("traefik", "3.7.1")
    prepare_root(arguments, f"{PACKAGES},nginx,nodejs,node-chokidar,python3-watchdog")

    def services(box: Container) -> None:
        Services(box, arguments.without).run(arguments.minutes)

    with closing(Container()) as box:
        box.install(arguments.root)
        shutil.copy(traefik, box.root / "usr/local/bin")
        box.boot()
        return 0 if passes("services", services, box) else 1
