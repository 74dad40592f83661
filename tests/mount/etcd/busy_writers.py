"""Puts keys by gRPC and by the gateway until stdin closes, and prints each put that failed or was repeated.

It is a program of its own, because grpcio's threads would stay in the process of the tests.
"""

import base64
import http.client
import json
import sys
import threading
from functools import partial
from itertools import count

import grpc

from aspenfs.features.etcd.core.messages import METHODS, pb

TIMEOUT_S = 60


def put_by_grpc(channel, key):
    request = pb.PutRequest(key=key, prev_kv=True).SerializeToString()
    response = channel.unary_unary(METHODS["Put"].path)(request, timeout=TIMEOUT_S)
    return pb.PutResponse.FromString(response).prev_kv.version


def put_by_gateway(connection, key):
    request = {"key": base64.b64encode(key).decode(), "prev_kv": True}
    connection.request("POST", "/v3/kv/put", json.dumps(request))
    return int(json.load(connection.getresponse()).get("prev_kv", {}).get("version", 0))


def write(put, key, started, stopping):
    """The version that each put replaces must be the number of puts before it."""
    for put_count in count():
        is_last = stopping.is_set()
        try:
            version = put(key)
        except Exception as error:
            version = error
        if put_count == 0:
            started.wait()
        if version != put_count:
            print(f"put {put_count} of {key} got {version!r}")
        if is_last or version != put_count:
            return


def main(address):
    channel = grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
    puts = 8 * [partial(put_by_grpc, channel)]
    puts += [
        partial(put_by_gateway, http.client.HTTPConnection(address, timeout=TIMEOUT_S)) for _ in range(4)
    ]
    started, stopping = threading.Barrier(len(puts) + 1), threading.Event()
    for number, put in enumerate(puts):
        threading.Thread(target=write, args=(put, b"busy/%d" % number, started, stopping)).start()
    started.wait()
    print("writing", flush=True)
    sys.stdin.read()
    stopping.set()
    for thread in set(threading.enumerate()) - {threading.current_thread()}:
        if not thread.daemon:
            thread.join()


main(sys.argv[1])
