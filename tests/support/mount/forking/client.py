"""`client.py SOCKET MODULE ARGUMENT...` stands in for a program that `server.py` runs, and ends as it does.

It imports as little as it can, since it is started for every command.
"""

import _signal
import _socket
import marshal
import os
import sys

path, module, *arguments = sys.argv[1:]
ready = [int(os.environ[name]) for name in ("ASPEN_READY_FD", "ASPEN_KEEPER_FD") if name in os.environ]
namespaces = [os.open(f"/proc/self/ns/{name}", os.O_RDONLY) for name in ("net", "mnt", "uts")]
descriptors = b"".join(one.to_bytes(4, sys.byteorder) for one in (*namespaces, 0, 1, 2, *ready))
request = marshal.dumps((module, arguments, dict(os.environ), os.getcwd(), os.umask(0)))

connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
connection.connect(path)
connection.sendmsg([request], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, descriptors)])
for descriptor in (*namespaces, *ready):
    os.close(descriptor)

pid = int(connection.recv(20))
for number in (_signal.SIGINT, _signal.SIGTERM):
    _signal.signal(number, lambda number, _: os.kill(pid, number))
if code := connection.recv(20):
    connection.recv(1)  # returns when the process is gone
    os._exit(int(code))
os.kill(os.getpid(), _signal.SIGKILL)
