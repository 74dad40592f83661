"""A control socket that sends prepared messages in place of a daemon."""

import contextlib
import socket
import threading
from collections.abc import Generator
from pathlib import Path
from typing import Any

from aspenfs import errors
from aspenfs.control import protocol
from tests.support.waiting import DEADLINE_S

HELLO = {"hello": protocol.GREETING}


@contextlib.contextmanager
def scripted(path: Path, *connections: list[dict[str, Any]]) -> Generator[None]:
    """Sends each connection its messages, then ends it. Further connections are refused."""

    def serve() -> None:
        for messages in connections:
            with listener.accept()[0] as connection, contextlib.suppress(ConnectionError):
                if messages is connections[-1]:
                    path.unlink()
                connection.settimeout(DEADLINE_S)
                connection.sendall(b"".join(map(protocol.encode, messages)))
                connection.shutdown(socket.SHUT_WR)
                while connection.recv(4096):
                    pass

    with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
        listener.settimeout(DEADLINE_S)
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            thread.join()


def failed(number: int, error: errors.AspenError) -> dict[str, Any]:
    return {"id": number, "error": protocol.encode_error(error)}
