"""The servers beside a cluster of `tools/stress life`: SeaweedFS, and the receivers of hooks.

They run in this process's network namespace, which joins the hosts' bridge. So that namespace must be the
run's own, and not the machine's.
"""

import os
import subprocess
import tempfile
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

from tests.support.mount.networks import HostNetwork
from tests.support.object_store.servers import SeaweedFS

ADDRESS: Final = "10.77.0.253"
HTTP: Final = "127.0.0.1:8200"  # of each member, in its own namespace
RECORDER: Final = "/usr/bin/tee"


class _Receiver(BaseHTTPRequestHandler):
    server: Webhook

    def do_POST(self) -> None:
        size = int(self.headers["Content-Length"])
        body = self.rfile.read(size)
        if len(body) < size:  # its sender was killed
            return
        self.server.requests += 1
        is_busy = self.server.requests % 7 == 0
        if not is_busy:
            self.server.bodies.append(body.decode())
        self.send_response(503 if is_busy else 204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class Webhook(ThreadingHTTPServer):
    """Records the requests that it accepts, and refuses every seventh."""

    def __init__(self) -> None:
        super().__init__((ADDRESS, 0), _Receiver)
        self.requests = 0
        self.bodies: list[str] = []
        self.address = f"{ADDRESS}:{self.server_port}"


class Outside:
    """Runs the servers until `stack` is closed. `options` are the mount options that members need."""

    def __init__(self, network: HostNetwork, stack: ExitStack) -> None:
        pair = f"link add uplink up master bridge type veth peer name life netns {os.getpid()}"
        network.bridge.run("ip", *pair.split())
        stack.callback(subprocess.run, ["ip", "link", "delete", "life"], check=False, capture_output=True)
        for change in ("link set lo up", f"address add {ADDRESS}/24 dev life", "link set life up"):
            subprocess.run(["ip", *change.split()], check=True)
        self.store = stack.enter_context(SeaweedFS(ADDRESS))
        self.webhook = stack.enter_context(Webhook())
        threading.Thread(target=self.webhook.serve_forever, daemon=True).start()
        stack.callback(self.webhook.shutdown)
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aspen-life-")))
        self.recorded = directory / "events"  # by RECORDER
        self.recorded.touch()
        (directory / "hooks.toml").write_text(
            f'webhook.allow = ["{self.webhook.address}"]\n'
            f'[[exec]]\nprogram = "{RECORDER}"\narguments = ["-a", "{self.recorded}"]\nuser = "root"\n'
        )
        self.options = f"hooks={directory}/hooks.toml,http={HTTP},cache_bytes=32M"
