"""The program that sshd starts for the forge's account: it relays a session to the daemon.

    python -I -m aspenfs.cli.git_shell SOCKET UID KEY    as AuthorizedKeysCommand: prints the line for KEY
    python -I -m aspenfs.cli.git_shell SOCKET UID        as ForceCommand

UID runs the daemon. The daemon decides everything (`features/forge/service/ssh_socket.py`). A login starts
this program three times, so it imports only built-in modules. Hosts have its name and arguments in their
sshd_config.
"""

import _socket
import _thread
import os
import sys
import time

_VERSION = b"1"
_PIECE_BYTES = 1 << 18
_EXIT = 0  # the channel of the last frame; the others are the descriptors 1 and 2
_CONNECT_S = 5  # bridges a restart of the daemon


def main() -> int:
    if len(sys.argv) not in (3, 4) or not sys.argv[2].isdecimal():
        sys.exit("sshd starts this program: see `aspen forge sshd --help`")
    variables = (b"SSH_CONNECTION", b"GIT_PROTOCOL", b"SSH_ORIGINAL_COMMAND")
    is_lookup = len(sys.argv) == 4
    try:
        key = os.fsencode(sys.argv[3]) if is_lookup else _verified_key()
        fields = [_VERSION, b"lookup" if is_lookup else b"session", key]
        hello = b"\0".join(fields + [os.environb.get(name, b"") for name in variables])
        connection = _connect(sys.argv[1], int(sys.argv[2]))
        connection.sendall(len(hello).to_bytes(4) + hello)
        if not is_lookup:
            _thread.start_new_thread(_send_input, (connection,))
        code = _write_output(connection)
    except OSError as error:
        code, cause = 1, f"the daemon of this host does not answer ({error.strerror})"
        print(f"aspenfs: {cause}: try another host", file=sys.stderr, flush=True)
    if code and os.environ.get("SSH_ORIGINAL_COMMAND", "").startswith("pijul "):
        _await_end_of_input()
    return code


def _await_end_of_input() -> None:
    """Delays the exit. Pijul overlooks a status that arrives while it sends, and would report success."""
    os.closerange(1, 3)  # ends the wait of a client that expects an answer
    while os.read(0, _PIECE_BYTES):
        pass


def _verified_key() -> bytes:
    """Returns, in base64, the key or certificate that sshd has verified."""
    if "SSH_USER_AUTH" in os.environ:
        with open(os.environ["SSH_USER_AUTH"], "rb") as file:
            keys = [line.split()[2] for line in file if line.startswith(b"publickey ")]
        if len(keys) == 1:
            return keys[0]
    sys.exit("aspenfs: sshd did not pass a key: it needs the lines that `aspen forge sshd` prints")


def _connect(path: str, uid: int) -> _socket.socket:
    connection = _socket.socket(_socket.AF_UNIX)
    deadline = time.monotonic() + _CONNECT_S
    while code := connection.connect_ex(path):
        if time.monotonic() > deadline:
            raise OSError(code, os.strerror(code))
        time.sleep(0.1)
    credentials = connection.getsockopt(_socket.SOL_SOCKET, _socket.SO_PEERCRED, 12)  # pid, uid, gid
    if int.from_bytes(credentials[4:8], sys.byteorder) != uid:  # anybody can take a free name in /tmp
        sys.exit(f"aspenfs: {path} is not served by uid {uid}")
    return connection


def _send_input(connection: _socket.socket) -> None:
    try:
        while piece := os.read(0, _PIECE_BYTES):
            connection.sendall(piece)
        connection.shutdown(_socket.SHUT_WR)
    except OSError:
        return  # the daemon has ended the session, and its last frames say why


def _write_output(connection: _socket.socket) -> int:
    """Writes the daemon's frames to stdout and stderr, and returns the exit code that ends them."""
    with open(connection.fileno(), "rb", closefd=False) as frames:
        # A frame has one byte for its channel, and four for its length or, on _EXIT, for the exit code.
        while len(head := frames.read(5)) == 5:
            channel, number = head[0], int.from_bytes(head[1:])
            if channel == _EXIT:
                return number
            data = memoryview(frames.read(number))
            while data:
                data = data[os.write(channel, data) :]
    raise ConnectionError(0, "it closed the connection")


if __name__ == "__main__":
    os._exit(main())  # nothing is buffered, and tearing the interpreter down takes time
