"""Imports the whole package once, then forks a process for each program that `client.py` requests.

Its standard input is the listening socket. It ends when its standard output has no reader any more.
"""

import contextlib
import ctypes
import fcntl
import gc
import importlib
import marshal
import os
import pkgutil
import select
import signal
import socket
import sys
import time
import traceback
from pathlib import Path

import aspenfs
from aspenfs.cli import mount

CLIENT = [sys.executable, "-I", "-S", str(Path(__file__).with_name("client.py"))]
_libc = ctypes.CDLL(None, use_errno=True)


def import_all(package) -> None:
    for found in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
        if not found.name.endswith((".sim", ".libtap", ".tunnel.process")):
            module = importlib.import_module(found.name)
            if found.ispkg:
                import_all(module)


def reap(*_) -> None:
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def adopt(connection: socket.socket) -> str:
    """Takes over the client's namespaces, descriptors, environment and arguments. Returns the module."""
    request, (net, mnt, uts, *descriptors), _, _ = socket.recv_fds(connection, 1 << 20, 7)
    module, arguments, environment, directory, umask = marshal.loads(request)
    for name, namespace in (("net", net), ("mnt", mnt), ("uts", uts)):
        if not os.path.samefile(namespace, f"/proc/self/ns/{name}") and _libc.setns(namespace, 0):
            raise OSError(ctypes.get_errno(), f"setns {name}")
        os.close(namespace)
    os.setsid()
    os.chdir(directory)
    os.umask(umask)
    os.environ.clear()
    os.environ.update(environment)
    time.tzset()
    for number, descriptor in enumerate(descriptors[:3]):
        os.dup2(descriptor, number)
        os.close(descriptor)
    for descriptor in descriptors[3:]:
        os.environ["ASPEN_KEEPER_FD" if "ASPEN_KEEPER_FD" in environment else "ASPEN_READY_FD"] = str(
            descriptor
        )
    sys.stdin = open(0, closefd=False)  # noqa: SIM115 – for the life of the process
    sys.argv = [module, *arguments]
    return module


def shrink_log() -> None:
    """Gives the log the segment size that the environment names, if any (`forking.SEGMENT_BYTES`)."""
    module = sys.modules.get("aspenfs.cluster.store.node_store")  # earlier releases lack it
    if module and (size := os.environ.get("ASPEN_TEST_SEGMENT_BYTES")):
        defaults = module.NodeStore.open.__kwdefaults__
        assert "segment_bytes" in defaults
        defaults["segment_bytes"] = int(size)


def run(connection: socket.socket) -> None:
    """Runs the requested program in this process, and ends it."""
    code = 1
    try:
        module = adopt(connection)
        shrink_log()
        # The client sends nothing more, so only its end raises SIGIO, which ends this process too.
        fcntl.fcntl(connection, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(connection, fcntl.F_SETFL, os.O_ASYNC)
        connection.send(b"%d" % os.getpid())
        code = sys.modules[module].main()
    except SystemExit as end:
        code = end.code
    except BaseException:
        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()
            sys.stderr.flush()
            connection.send(b"%d" % (code or 0))
        os._exit(0)


def serve() -> None:
    listener = socket.socket(fileno=os.dup(0))
    client = [*CLIENT, listener.getsockname()]
    mount._daemon_command = lambda: [*client, "aspenfs.cli.daemon"]
    mount._keeper_command = lambda: [*client, "aspenfs.cli.keeper"]
    gc.disable()
    import_all(aspenfs)
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGCHLD, reap)
    events = select.poll()
    events.register(listener, select.POLLIN)
    events.register(1, 0)
    while 1 not in dict(events.poll()):
        with listener.accept()[0] as connection:
            if not os.fork():
                listener.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                run(connection)


if __name__ == "__main__":
    serve()
