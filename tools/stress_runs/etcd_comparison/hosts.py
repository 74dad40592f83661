"""`-o etcd=*:PORT` with TLS, and clients on two other hosts, which are network namespaces of this run.

One host sends as much as it can without a token. Meanwhile `etcdctl` must work from the other, and the server
must neither restart nor grow much. Run as a module, this is the client of the first host.
"""

import asyncio
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from hyperframe.frame import PingFrame, RstStreamFrame

from aspenfs.features.etcd.service.clients import HOST_CONNECTIONS_MAX
from tests.support.mount.etcd_process import server_pid
from tests.support.mount.networks import HostNetwork
from tests.support.secrets.client_certificates import CA, DAY, Made
from tests.support.waiting import wait_for
from tests.support.web import grpc_frames
from tools.harness.dispatch import CLEANUP, ROOT
from tools.harness.figures import cpu_s, median, memory_mib
from tools.harness.fixtures import new_cluster, scratch
from tools.stress_runs.etcd_comparison.servers import ENVIRONMENT

PORT, LOAD_S, MEMORY_MIB_MAX = 2379, 10, 600


def findings() -> Iterator[str]:
    network, files, begin = CLEANUP.enter_context(closing(HostNetwork(3))), scratch(), datetime.now(UTC) - DAY
    address, authority = network.listen(1).partition(":")[0], Made("CN=ca", None, CA, begin=begin)
    named = x509.SubjectAlternativeName([x509.IPAddress(ip_address(address))])
    (files / "ca.crt").write_text(authority.pem)
    for name in ("node", "app"):
        made = Made(f"CN={name}", authority, named, begin=begin)
        (files / f"{name}.crt").write_text(made.pem)
        key = made.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        (files / f"{name}.key").write_bytes(key)
    (node,) = cluster = new_cluster(1, network)
    node.options = f"etcd=*:{PORT},etcd_cert={files}/node.crt,etcd_key={files}/node.key"
    cluster.start()
    node.aspen("secrets", "init")
    policy = b'path "keys/*" { capabilities = ["create", "update"] }'
    node.aspen("secrets", "policy", "put", "app", "-", stdin=policy)
    node.aspen("secrets", "write", "sys/auth/cert", "type=cert")
    node.aspen(
        "secrets", "write", "auth/cert/certs/app", f"certificate=@{files}/ca.crt", "token_policies=app"
    )

    def put_s(host: int, timeout_s: int = 20) -> float | None:
        """The seconds that a put takes with a new connection, or None if it fails."""
        tls = [f"--cacert={files}/ca.crt", f"--cert={files}/app.crt", f"--key={files}/app.key"]
        options = [f"--endpoints=https://{address}:{PORT}", f"--command-timeout={timeout_s}s", *tls]
        command, began = (
            [*network.place(host), "etcdctl", *options, "put", "from", str(host)],
            time.monotonic(),
        )
        done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, timeout=60, check=False)
        return None if done.returncode else time.monotonic() - began

    def start(load: str) -> subprocess.Popen[bytes]:
        command = [*network.place(2), sys.executable, "-m", __name__, load, address, f"{files}/ca.crt"]
        process = CLEANUP.enter_context(subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE))
        CLEANUP.callback(process.kill)
        process.stdout.readline()
        return process

    if not put_s(2) or (node.mountpoint / "kv/from").read_text() != "2":
        yield f"etcdctl on another host cannot put a key:\n{node.new_log()}"
        return
    pid = server_pid(node)
    print(f"hosts: a put takes {median(put_s(3) for _ in range(5)):.2f} s")
    holder = start("hold")
    if put_s(2, timeout_s=2) or not put_s(3):
        yield f"{HOST_CONNECTIONS_MAX} connections of a host do not exclude exactly that host"
    holder.kill()
    if not wait_for(lambda: put_s(2), 30):
        yield "a host stays excluded after its connections have ended"
    for load in LOADS:
        sender, began, before_s, times = start(load), time.monotonic(), cpu_s(pid), []
        while time.monotonic() < began + LOAD_S:
            times.append(put_s(3))
        sender.kill()
        if server_pid(node) != pid:
            yield f"{load}: the server has restarted"
            return
        peak_mib, share = memory_mib(pid, field="VmHWM"), (cpu_s(pid) - before_s) / (time.monotonic() - began)
        print(
            f"hosts: {load}: a put takes {median(times) or 0:.2f} s; {peak_mib:.0f} MiB, {share:.0%} of a CPU"
        )
        if None in times or peak_mib > MEMORY_MIB_MAX:
            yield f"{load}: {times.count(None)} puts have failed, and the server had {peak_mib:.0f} MiB"
    if "Traceback" in (log := node.new_log()):
        yield f"the daemon logged a traceback:\n{log[-5000:]}"


def _calls(path: str, count: int, size: int, *, is_reset: bool = False) -> bytes:
    """The start of an HTTP/2 connection with `count` calls. Each sends `size` bytes of a longer request."""
    frames, block = [grpc_frames.START], grpc_frames.header_block(path, {"token": "wrong"})
    for stream in range(1, 2 * count, 2):
        frames.append(grpc_frames.headers(stream, block))
        frames.append(grpc_frames.data(stream, b"\0\0\x1f\0\0".ljust(size)[:size], is_last=False))
        if is_reset:
            frames.append(RstStreamFrame(stream).serialize())
    return b"".join(frames)


def _repeated_headers() -> bytes:
    """Calls whose headers are as many as possible: each byte stands for one."""
    calls = (grpc_frames.headers(stream, b"\x84" * 2000) for stream in range(1, 200, 2))
    return grpc_frames.START + b"".join(calls)


def _post(path: str, length: int) -> bytes:
    return f"POST /v3/{path} HTTP/1.1\r\nHost: node\r\nContent-Length: {length}\r\n\r\n".encode()


LOADS = {
    "many calls": lambda: _calls("/etcdserverpb.Auth/Authenticate", 2000, 0),
    "large calls": lambda: _calls("/etcdserverpb.KV/Put", 20, 64_000),
    "many resets": lambda: _calls("/etcdserverpb.KV/Put", 2000, 0, is_reset=True),
    "many headers": _repeated_headers,
    "many pings": lambda: grpc_frames.START + PingFrame().serialize() * 10_000,
    "large bodies": lambda: _post("auth/authenticate", 4_000_000) + bytes(3_999_999),
    "many requests": lambda: _post("kv/range", 0) * 5000,
}


async def _send(load: str, address: str, authority: str) -> None:
    if load == "hold":
        held = [await asyncio.open_connection(address, PORT) for _ in range(HOST_CONNECTIONS_MAX)]
        print(len(held), flush=True)
        await asyncio.sleep(60)
        return
    context, data = ssl.create_default_context(cafile=authority), LOADS[load]()

    async def repeat() -> None:
        while True:
            with suppress(OSError):
                reader, writer = await asyncio.open_connection(address, PORT, ssl=context)
                try:
                    for first in range(0, len(data), 65_536):
                        writer.write(data[first : first + 65_536])
                        await writer.drain()
                        await asyncio.sleep(0.01)
                    while await reader.read(65_536):
                        pass
                finally:
                    writer.transport.abort()
            await asyncio.sleep(0.5)

    print(flush=True)
    await asyncio.wait([asyncio.create_task(repeat()) for _ in range(HOST_CONNECTIONS_MAX)], timeout=120)


if __name__ == "__main__":
    asyncio.run(_send(*sys.argv[1:]))
