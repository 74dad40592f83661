"""A program that makes calls through the entrances of one host, and reports their results and times.

It is a process of its own, because the daemon tells a key's last close(2) by the descriptors of its caller.
Its argument is an `Addresses` in JSON. Each line of its input is a `Burst`, and it answers with a line of
`Call`s. The times are those of CLOCK_MONOTONIC, which all processes of a machine share.

A value is text, and None stands for a missing name. Each entrance has those of these actions that it offers:

    read(name) -> value                  write(name, value) -> None        replace(name, value) -> None
    cas(name, old, new) -> it has swapped                                  create(name, value) -> it was new
    remove(name) -> it was there, or None if the entrance does not say

The actions `connect` and `stage` prepare for those, and do not touch the name.
"""

import base64
import errno
import fcntl
import http.client
import json
import os
import sys
import time
from contextlib import contextmanager
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.errors import Reason
from tests.support.waiting import pause

FOLDER: Final = "entrances"  # has the names of the run, in each tree
CALL_S: Final = 45.0  # for a request on a socket; the daemon gives up long before
PREPARATIONS: Final = ("connect", "stage")
_PADDED_BYTES: Final = 32


class Addresses(NamedTuple):
    """What a caller needs to reach its host. A client has only the mountpoint."""

    mountpoint: str
    uid: int = 0
    socket: str = ""
    etcd: str = ""
    vault: str = ""
    token: str = ""


class Burst(NamedTuple):
    """Some calls on one name, which a caller makes in a row after `delay_s`."""

    subject: str
    entrance: str
    name: str
    steps: list[tuple[str, str]]  # an action, and a value for it that no other step has
    delay_s: float


class Call(NamedTuple):
    """A call that has ended. If it has an `error`, its `result` means nothing."""

    action: str
    values: list[str | None]
    result: str | bool | None
    called: float
    returned: float
    error: str = ""


class ApiError(Exception):
    """An HTTP API has answered with an unexpected status."""


# --- mounts ---


@contextmanager
def opened(path, flags):
    descriptor = os.open(path, flags, 0o666)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


class Mounted:
    """The run's folder in a tree of a mount."""

    def __init__(self, mountpoint, tree):
        self._mountpoint = mountpoint
        self._path = f"{tree}/{FOLDER}"

    def connect(self):
        """While a killed host mounts again, its mountpoint is empty, and every name would seem to be missing.
        Paths that begin at a working directory stay in one mount, and fail when that is dead.
        """
        os.chdir(self._mountpoint)
        if not os.path.ismount("."):
            raise OSError(errno.ENOTCONN, "nothing is mounted")

    def close(self):
        """Does nothing, since the next `connect` changes the working directory."""


class Directory(Mounted):
    """Makes the system calls of cat, `>`, mv, ln and rm."""

    def read(self, name):
        content = b""
        try:
            with opened(f"{self._path}/{name}", os.O_RDONLY) as descriptor:
                while piece := os.read(descriptor, 4096):
                    content += piece
        except FileNotFoundError:
            return None
        return content.decode("latin-1")

    def write(self, name, value):
        with opened(f"{self._path}/{name}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as descriptor:
            os.write(descriptor, value.encode())

    def stage(self, name, value):
        """Writes the temporary file that `replace` renames and `create` links."""
        self.write(f"{name}.{value}", value)

    def replace(self, name, value):
        os.rename(f"{self._path}/{name}.{value}", f"{self._path}/{name}")

    def create(self, name, value):
        try:
            os.link(f"{self._path}/{name}.{value}", f"{self._path}/{name}")
        except FileExistsError:
            return False
        return True

    def remove(self, name):
        try:
            os.unlink(f"{self._path}/{name}")
        except FileNotFoundError:
            return False
        return True


class LockedFiles(Mounted):
    """Files that are rewritten in place, which is atomic only under a lock. An empty one has no value.

    All values are padded to one length, so that a change is a single write(2).
    """

    @contextmanager
    def _locked(self, name, mode):
        with opened(f"{self._path}/{name}", os.O_RDWR | os.O_CREAT) as descriptor:
            fcntl.flock(descriptor, mode)
            yield descriptor

    def _load(self, descriptor):
        return os.pread(descriptor, 4096, 0).decode("latin-1").rstrip(" ") or None

    def _store(self, descriptor, value):
        os.pwrite(descriptor, value.encode().ljust(_PADDED_BYTES), 0)

    def read(self, name):
        with self._locked(name, fcntl.LOCK_SH) as descriptor:
            return self._load(descriptor)

    def write(self, name, value):
        with self._locked(name, fcntl.LOCK_EX) as descriptor:
            self._store(descriptor, value)

    def cas(self, name, old, new):
        with self._locked(name, fcntl.LOCK_EX) as descriptor:
            holds = self._load(descriptor) == old
            if holds:
                self._store(descriptor, new)
        return holds


# --- sockets ---


class SocketConnection:
    def __init__(self, path):
        self._client = ControlClient(path, timeout_s=CALL_S)

    def connect(self):
        """Does nothing, since the client connects for its first request."""

    def close(self):
        self._client.close()


class JsonConnection:
    def __init__(self, address, headers):
        self._connection = http.client.HTTPConnection(address, timeout=CALL_S)
        self._headers = headers

    def connect(self):
        self._connection.connect()

    def close(self):
        self._connection.close()

    def _request(self, method, path, body, *, statuses):
        """Returns the status and the answer. Raises ApiError unless the status is one of `statuses`."""
        self._connection.request(method, path, body and json.dumps(body).encode(), self._headers)
        response = self._connection.getresponse()
        text = response.read()
        if response.status not in statuses:
            raise ApiError(f"HTTP {response.status}")
        return response.status, json.loads(text or b"{}")


# --- keys ---


def _key(name):
    return f"{FOLDER}/{name}".encode()


def _base64(content):
    return base64.b64encode(content).decode()


class SocketKeys(SocketConnection):
    """Keys as for `aspen kv`. The client repeats a request that has lost its answer."""

    def read(self, name):
        record = self._client.get(_key(name))
        return None if record is None else record.value.decode("latin-1")

    def _put(self, name, value, compares):
        put = {"op": "put", "key": _key(name), "value": value.encode()}
        return self._client.txn(compares, [put]).result["succeeded"]

    def write(self, name, value):
        self._put(name, value, [])

    def cas(self, name, old, new):
        if old is None:
            compare = {"target": "absent", "key": _key(name)}
        else:
            compare = {"target": "value", "key": _key(name), "operator": "=", "operand": old.encode()}
        return self._put(name, new, [compare])

    def remove(self, name):
        answer = self._client.txn([], [{"op": "delete", "key": _key(name)}]).result
        return bool(answer["responses"][0]["count"])


class EtcdKeys(JsonConnection):
    """Keys by the JSON gateway of etcd's API."""

    def _post(self, method, **fields):
        return self._request("POST", f"/v3/kv/{method}", fields, statuses=[200])[1]

    def read(self, name):
        records = self._post("range", key=_base64(_key(name))).get("kvs")
        return base64.b64decode(records[0].get("value", "")).decode("latin-1") if records else None

    def write(self, name, value):
        self._post("put", key=_base64(_key(name)), value=_base64(value.encode()))

    def cas(self, name, old, new):
        key = _base64(_key(name))
        if old is None:
            compare = {"key": key, "target": "CREATE", "create_revision": 0}
        else:
            compare = {"key": key, "target": "VALUE", "value": _base64(old.encode())}
        put = {"request_put": {"key": key, "value": _base64(new.encode())}}
        return self._post("txn", compare=[compare], success=[put]).get("succeeded", False)

    def remove(self, name):
        return "deleted" in self._post("deleterange", key=_base64(_key(name)))


# --- secrets ---


class Secrets:
    """The requests of KV version 2. A subclass sends them, by `_get`, `_put` and `_delete`.

    Its check-and-set compares versions, so `old` must be the result of the last `read`. None stands for
    version 0, which a secret has only before its first write.
    """

    _version_read = 0

    def _path(self, name):
        return f"secret/data/{FOLDER}/{name}"

    def read(self, name):
        secret = self._get(self._path(name))
        if secret is None or secret["data"] is None:
            return None
        self._version_read = secret["metadata"]["version"]
        return secret["data"]["value"]

    def write(self, name, value):
        self._put(self._path(name), {"data": {"value": value}})

    def cas(self, name, old, new):
        version = 0 if old is None else self._version_read
        return self._put(self._path(name), {"data": {"value": new}, "options": {"cas": version}})

    def remove(self, name):
        self._delete(self._path(name))


class SocketSecrets(Secrets, SocketConnection):
    """Secrets as for `aspen secrets`."""

    def _request(self, operation, path, data=None):
        return self._client.call_once("secrets.request", operation=operation, path=path, data=data).result

    def _get(self, path):
        try:
            return self._request("read", path)["data"]
        except errors.NotFound:
            return None

    def _put(self, path, body):
        try:
            self._request("update", path, body)
        except errors.InvalidArgument as error:
            if error.reason == Reason.CAS_MISMATCH and "options" in body:
                return False
            raise
        return True

    def _delete(self, path):
        self._request("delete", path)


class VaultSecrets(Secrets, JsonConnection):
    """Secrets by Vault's HTTP API."""

    def _get(self, path):
        return self._request("GET", f"/v1/{path}", None, statuses=[200, 404])[1].get("data")

    def _put(self, path, body):
        statuses = [200, 400] if "options" in body else [200]
        return self._request("POST", f"/v1/{path}", body, statuses=statuses)[0] == 200

    def _delete(self, path):
        self._request("DELETE", f"/v1/{path}", None, statuses=[204])


# --- the process ---


def new_entrance(addresses, subject, entrance):
    match subject, entrance:
        case "keys", "socket":
            return SocketKeys(addresses.socket)
        case "keys", "etcd":
            return EtcdKeys(addresses.etcd, {})
        case "keys", "secrets/keys":
            return Directory(addresses.mountpoint, "secrets/keys")
        case "keys", _:
            return Directory(addresses.mountpoint, "kv")
        case "secrets", "socket":
            return SocketSecrets(addresses.socket)
        case "secrets", "vault":
            return VaultSecrets(addresses.vault, {"X-Vault-Token": addresses.token})
        case "secrets", _:
            return Directory(addresses.mountpoint, "secrets/secret")
        case "files", _:
            return Directory(addresses.mountpoint, "files")
        case "locked-files", _:
            return LockedFiles(addresses.mountpoint, "files")


def error_name(error):
    if isinstance(error, ApiError):
        return str(error)
    if isinstance(error, OSError) and error.errno in errno.errorcode:
        return errno.errorcode[error.errno]
    return type(error).__name__


def timed(entrance, action, *values, name=None):
    arguments = values if name is None else (name, *values)
    called = time.monotonic()
    try:
        result = getattr(entrance, action)(*arguments)
    except (OSError, http.client.HTTPException, ApiError, errors.AspenError) as error:
        return Call(action, values, None, called, time.monotonic(), error_name(error))
    return Call(action, values, result, called, time.monotonic())


def perform(entrance, burst, *, is_connected):
    """Yields the calls of a burst. Stop at the first that has an error, since the next may depend on it."""
    if not is_connected:
        yield timed(entrance, "connect")
    pause(burst.delay_s)
    for action, value in burst.steps:
        match action:
            case "read" | "remove":
                yield timed(entrance, action, name=burst.name)
            case "write" | "stage" | "replace" | "create":
                yield timed(entrance, action, value, name=burst.name)
            case "cas":
                read = timed(entrance, "read", name=burst.name)
                yield read
                yield timed(entrance, action, read.result, value, name=burst.name)


def main():
    addresses = Addresses(*json.loads(sys.argv[1]))
    os.umask(0o022)
    os.setgid(addresses.uid)
    os.setuid(addresses.uid)
    entrances = {}  # by subject and entrance, from the first use until any call fails
    for line in sys.stdin:
        burst = Burst(*json.loads(line))
        place = burst.subject, burst.entrance
        is_connected = place in entrances
        if not is_connected:
            entrances[place] = new_entrance(addresses, *place)
        calls = []
        for call in perform(entrances[place], burst, is_connected=is_connected):
            calls.append(call)
            if call.error:
                # The daemon may be gone, or a connection may still owe an answer.
                while entrances:
                    entrances.popitem()[1].close()
                break
        print(json.dumps(calls), flush=True)


if __name__ == "__main__":
    main()
