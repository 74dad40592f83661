"""The memory of the process that serves etcd's API, over many gRPC calls from clients that come and go.

Each client connects with TLS, makes its calls with a token, and leaves. Most calls are gets, and some are
puts, refused or reset. Each client leaves a watch and a call without its request behind. The run
fails if the process restarts, or grows by more than 5 MiB in the second half.
"""

import argparse
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from hyperframe.frame import RstStreamFrame, WindowUpdateFrame

from aspenfs.features.etcd.core.messages import METHODS, pb
from tests.support.mount.etcd_process import server_pid
from tests.support.mount.networks import free_port
from tests.support.web import self_signed
from tests.support.web.grpc_frames import START, data, header_block, headers, message
from tools.harness.figures import cpu_s, memory_mib
from tools.harness.fixtures import connect, new_mount, scratch

QUICK = "--calls 4000"
CLIENT_CALLS, CLIENTS_AT_ONCE, STEPS, GROWTH_MIB_MAX = 200, 4, 10, 5
POLICY = 'path "keys/*" { capabilities = ["create", "update", "read"] }'
_DATA = 0  # the type of a frame
_UNCOUNTED_STREAMS = 3, 11  # the watch, and the call that is reset


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--calls", type=int, default=1_000_000)


def run(arguments: argparse.Namespace) -> int:
    self_signed.make(tls := scratch() / "server", "localhost")
    port = free_port()
    mount = new_mount(f"etcd=127.0.0.1:{port},etcd_cert={tls}.crt,etcd_key={tls}.key").start()
    mount.aspen("secrets", "init")
    mount.aspen("secrets", "policy", "put", "app", "-", stdin=POLICY.encode())
    with connect(mount) as control:
        request = {"operation": "update", "path": "auth/token/create", "data": {"policies": ["app"]}}
        token = control.call("secrets.request", **request).result["auth"]["client_token"]
    visit = partial(_visit, port, ssl.create_default_context(cafile=f"{tls}.crt"), _traffic(token))
    pid, sizes_mib, step_clients = server_pid(mount), [], arguments.calls // CLIENT_CALLS // STEPS
    with ThreadPoolExecutor(CLIENTS_AT_ONCE) as pool:
        for step in range(1, STEPS + 1):
            list(pool.map(lambda _: visit(), range(step_clients)))
            sizes_mib.append(memory_mib(pid))
            count = step * step_clients * CLIENT_CALLS
            print(f"{count} calls: {sizes_mib[-1]:.1f} MiB, {cpu_s(pid):.0f} s of CPU time", flush=True)
    growth_mib = max(sizes_mib[STEPS // 2 :]) - max(sizes_mib[: STEPS // 2])
    print(f"growth in the second half: {growth_mib:.1f} MiB")
    if has_traceback := "Traceback" in (log := mount.new_log()):
        print(log[-5000:])
    return int(has_traceback or growth_mib > GROWTH_MIB_MAX or server_pid(mount) != pid)


def _traffic(token: str) -> bytes:
    """Returns all that one client sends. `CLIENT_CALLS` of its calls get a message, beside those of
    `_UNCOUNTED_STREAMS`.
    """

    def call(name: str, request: object, **options: bool) -> bytes:
        block = header_block(METHODS[name].path, {"token": token, "grpc-timeout": "1H"})
        stream = next(streams)
        return headers(stream, block) + data(stream, message(request.SerializeToString()), **options)

    streams = iter(range(1, 4 * CLIENT_CALLS, 2))
    get = pb.RangeRequest(key=b"key")
    frames = [
        call("Range", get),
        call("Watch", pb.WatchRequest(create_request={"key": b"quiet"}), is_last=False),
        headers(next(streams), header_block(METHODS["Put"].path, {"token": token})),
        call("Range", pb.RangeRequest()),  # refused, for want of a key
        call("Compact", pb.CompactionRequest()),  # refused by the policy
        call("Range", get) + RstStreamFrame(11, 8).serialize(),
        call("Put", pb.PutRequest(key=b"key", value=bytes(100))),
    ]
    frames += [call("Range", get) for _ in range(CLIENT_CALLS - 2)]
    return START + WindowUpdateFrame(0, 1 << 30).serialize() + b"".join(frames)


def _visit(port: int, context: ssl.SSLContext, traffic: bytes) -> None:
    plain = socket.create_connection(("127.0.0.1", port), timeout=120)
    with context.wrap_socket(plain, server_hostname="localhost") as peer, peer.makefile("rb") as received:
        peer.sendall(traffic)
        answered_streams = set()
        while len(answered_streams) < CLIENT_CALLS:
            head = received.read(9)
            assert head, "the server has closed the connection"
            received.read(int.from_bytes(head[:3]))
            stream = int.from_bytes(head[5:])
            if head[3] == _DATA and stream not in _UNCOUNTED_STREAMS:
                answered_streams.add(stream)
