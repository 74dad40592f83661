"""Calls the server at the first argument with grpcio, and prints the outcome of each case as JSON.

It is a program of its own, because grpcio's threads would stay in the process of the tests.
"""

import json
import sys

import grpc

from aspenfs.features.etcd.core.messages import METHODS, pb
from aspenfs.limits import KIB, MIB

OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]


def main(channel):
    def call(method, request, **options):
        path = METHODS[method].path if method in METHODS else method
        payload = request if isinstance(request, bytes) else request.SerializeToString()
        return channel.unary_unary(path).future(payload, wait_for_ready=True, **options)

    def put(size, **options):
        return call("Put", pb.PutRequest(key=b"large/%d" % size, value=bytes(size)), **options).code().name

    def get(**fields):
        return pb.RangeResponse.FromString(call("Range", pb.RangeRequest(**fields)).result())

    outcomes = {
        "large": [put(MIB - less) for less in range(6)],
        "too large for the store": put(2 * MIB - 100),
        "too large": put(2 * MIB),
        "larger than a window": put(9 * MIB),
        "gzip": put(MIB, compression=grpc.Compression.Gzip),
        "deflate": put(MIB, compression=grpc.Compression.Deflate),
        "too large once inflated": put(3 * MIB, compression=grpc.Compression.Gzip),
        "large header": put(1, metadata=[("padding", "x" * 7 * KIB)]),
        "too large header": put(1, metadata=[("padding", "x" * 17 * KIB)]),
        "undecodable": call("Put", b"\xff").code().name,
        "unknown": call("/etcdserverpb.KV/Other", b"").details(),
        "large response": sum(len(one.value) for one in get(key=b"large/10", range_end=b"large0").kvs),
    }
    burst = [call("Range", pb.RangeRequest(key=b"none")) for _ in range(1000)]
    outcomes["burst"] = sorted({one.code().name for one in burst})

    call("Lock", pb.LockRequest(name=b"lock")).result()
    outcomes["deadline"] = call("Lock", pb.LockRequest(name=b"lock"), timeout=0.2).code().name

    # Together these are larger than a stream's window. The field 15 is unknown, and so ignored.
    padded = pb.LeaseKeepAliveRequest(ID=7).SerializeToString() + b"\x7a\x80\x80\x40" + bytes(MIB)
    outcomes["long stream"] = len(
        list(channel.stream_stream(METHODS["LeaseKeepAlive"].path)(iter([padded] * 12)))
    )
    print(json.dumps(outcomes))


if __name__ == "__main__":
    with grpc.insecure_channel(sys.argv[1], OPTIONS) as opened:
        main(opened)
