"""The identity of a state directory: cluster, node, log id and incarnation, in atomically written files.

    cluster.json   {"format": 1, "cluster_id": 32 hex digits, "name": the cluster's name, "node_id": 1}
    incarnation    {"format": 1, "incarnation": n, "marks": [16 hex digits, ...]}: how often the node has
                   started, and the nonces of the last starts, the latest last
    wal/born       32 hex digits and a newline: the log id
    node.key, node.crt, ca.crt, ca.key   keys and certificates, PEM

Only the incarnation, the certificates and the CA keys are ever rewritten.

The *log id* is drawn once for a log and stored in its directory, so it is lost with the log. The node's
certificate and its member's row name it too. A node that has lost its log therefore cannot come back under
its old id: it may have forgotten a vote, or entries that it acknowledged (Raft §5.2, §5.4).

Not here: what certificates mean (`cluster/peers/ca.py`), checking the log ids and incarnations of peers
(`cluster/peers/network.py`).
"""

import json
import os
from pathlib import Path
from typing import NamedTuple

from aspenfs.errors import Corrupt, IdentityLost, InvalidArgument
from aspenfs.host import presence
from aspenfs.host.disk import FULL_ERRNOS, sync_directory
from aspenfs.host.state_directory import state_json
from aspenfs.limits import PEER_PREVIOUS_NONCES_MAX
from aspenfs.seams import Entropy

FILE_NAME = "cluster.json"
FORMAT = 1
CLUSTER_ID_BYTES = 16
CLUSTER_NAME_BYTES_MAX = 64  # it stands in /etc/fstab and in the mount table

INCARNATION_FILE = "incarnation"
INCARNATION_MAX = (1 << 24) - 1  # proposals are numbered incarnation << 40 | count in 64 bits
NONCE_BYTES = 8
LOG_ID_FILE = "wal/born"
LOG_ID_BYTES = 16
NODE_KEY_FILE = "node.key"
NODE_CERTIFICATE_FILE = "node.crt"
CA_BUNDLE_FILE = "ca.crt"
CA_KEY_FILE = "ca.key"

_SECTOR_NONCES = 23  # so many keep the incarnation within 512 bytes, which a disk writes atomically
_DATA_DIRECTORIES = ("wal", "state")
_ADVICE = (
    "join the cluster again with an empty directory, or fix the file: the cluster id is also in the header "
    "of each file in wal/"
)


class NodeIdentity(NamedTuple):
    cluster_id: bytes
    name: str
    node_id: int


def read(directory: Path) -> NodeIdentity | None:
    """Returns the identity of a state directory, or None if it has none. Raises Corrupt."""
    path = directory / FILE_NAME
    try:
        text = path.read_bytes()
    except FileNotFoundError:
        return None
    try:
        fields = state_json.parse(text, path, FORMAT)
        identity = NodeIdentity(bytes.fromhex(fields["cluster_id"]), fields["name"], fields["node_id"])
    except (ValueError, KeyError, TypeError) as error:
        raise Corrupt(str(path), 0, f"invalid identity file: {error!r}", _ADVICE) from error
    if (
        len(identity.cluster_id) != CLUSTER_ID_BYTES
        or type(identity.name) is not str
        or type(identity.node_id) is not int
        or identity.node_id < 1
    ):
        raise Corrupt(str(path), 0, "invalid id or name", _ADVICE)
    return identity


def create(directory: Path, name: str, entropy: Entropy) -> NodeIdentity:
    """Writes the identity of a new cluster's first node, atomically and durably, and returns it."""
    identity = NodeIdentity(entropy.random_bytes(CLUSTER_ID_BYTES), name, 1)
    write(directory, identity)
    return identity


def write(directory: Path, identity: NodeIdentity) -> None:
    """Writes `cluster.json` atomically and durably, and creates the directory if needed."""
    check_name(identity.name)
    fields = {
        "format": FORMAT,
        "cluster_id": identity.cluster_id.hex(),
        "name": identity.name,
        "node_id": identity.node_id,
    }
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_file(directory / FILE_NAME, json.dumps(fields).encode() + b"\n")
    sync_directory(directory.parent)


def check_name(name: str) -> None:
    """Raises InvalidArgument if `name` is not a valid cluster name."""
    size = len(name.encode())
    if not 1 <= size <= CLUSTER_NAME_BYTES_MAX or not name.isprintable() or {*"/: ,"} & {*name}:
        wanted = f"must have 1 to {CLUSTER_NAME_BYTES_MAX} bytes, without slashes, colons, commas or spaces"
        raise InvalidArgument(f"cluster name {name!r} {wanted}")


# --- the log id ---


def read_log_id(directory: Path) -> bytes | None:
    """Returns the id of the log in `directory`, or None if it has none. Raises Corrupt if it is malformed."""
    path = directory / LOG_ID_FILE
    try:
        text = path.read_bytes()
    except FileNotFoundError, NotADirectoryError:
        return None
    try:
        log_id = bytes.fromhex(text.decode("ascii"))
    except ValueError:
        log_id = b""
    if len(log_id) != LOG_ID_BYTES:
        raise Corrupt(str(path), 0, "invalid log id", "join again with an empty state directory")
    return log_id


def create_log_id(directory: Path, entropy: Entropy) -> bytes:
    """Returns the log id, and draws and stores one if there is none.

    Only for a log that no certificate names yet, and after `check_data_present`.
    """
    log_id = read_log_id(directory)
    if log_id is None:
        log_id = entropy.random_bytes(LOG_ID_BYTES)
        log = (directory / LOG_ID_FILE).parent
        log.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(directory / LOG_ID_FILE, log_id.hex().encode() + b"\n")
        sync_directory(directory)
    return log_id


def check_log_id(directory: Path, expected: bytes) -> None:
    """Raises IdentityLost unless the log has the id `expected`, which the node's certificate names."""
    if read_log_id(directory) != expected:
        raise IdentityLost(
            f"{directory} has the certificate of a cluster member, but not the log that belongs to it: the "
            "disk was replaced, or the log was removed. A node that has lost its votes must not rejoin "
            "under its old id: remove the old member (`aspen member remove`), empty the directory, and join "
            "again with a new ticket"
        )


def check_data_present(directory: Path) -> None:
    """Raises IdentityLost if this directory belonged to a node whose log and state are both gone.

    A node without a certificate would otherwise be taken for a new cluster. The log id is durable before the
    first incarnation, so a node killed at its first start has one. Logs of earlier versions may have none.
    """
    if read_log_id(directory) is not None or not incarnation(directory):
        return
    if not any(_has_files(directory / name) for name in _DATA_DIRECTORIES):
        names = ", ".join(_DATA_DIRECTORIES)
        raise IdentityLost(
            f"{directory} belonged to a node, but its log and its state ({names}) are missing: a disk is "
            "not mounted, or they were removed. Nothing was changed. Mount the missing disk; otherwise move "
            f"{directory} away, and restore a backup (`aspen restore`), join the other members again "
            "(`aspen join`), or begin with an empty cluster (`aspen init`)"
        )


# --- the incarnation ---


class Incarnation(NamedTuple):
    """One start of a node, distinct from all others, also from those of a copy of its directory.

    A copy counts on from where it was made, so it repeats the original's numbers, but not its random nonces.
    `previous`: the nonces of the starts `number` - 1, `number` - 2, ..., as far as they are known."""

    number: int
    nonce: int
    previous: tuple[int, ...] = ()


def incarnation(directory: Path) -> int:
    """Returns how often the node has started in this directory. Raises Corrupt if the file is malformed."""
    return _read_incarnations(directory)[0]


def _read_incarnations(directory: Path) -> tuple[int, list[int]]:
    """Returns the number of starts so far, and the nonces of the last ones, the latest last."""
    path = directory / INCARNATION_FILE
    number = None
    nonces = []
    try:
        fields, _ = json.JSONDecoder().raw_decode(path.read_text("utf-8-sig").lstrip())  # see _overwrite_json
        if fields["format"] == FORMAT:
            nonces = [int.from_bytes(bytes.fromhex(nonce)) for nonce in fields.get("marks", [])]
            number = fields["incarnation"]
    except FileNotFoundError:
        return 0, []
    except ValueError, KeyError, TypeError, AttributeError:
        pass
    nonces_fit = all(nonce < 1 << 8 * NONCE_BYTES for nonce in nonces)
    if type(number) is not int or not 0 < number <= INCARNATION_MAX or len(nonces) > number or not nonces_fit:
        advice = "write the number in the member's row (`aspen member list`), or a greater one, into the file"
        raise Corrupt(str(path), 0, "invalid incarnation file", advice)
    return number, nonces


def begin_incarnation(directory: Path, entropy: Entropy) -> Incarnation:
    """Records a new start of the node durably, and returns its incarnation. The first has number 1."""
    number, previous = _read_incarnations(directory)
    number += 1
    if number > INCARNATION_MAX:
        raise InvalidArgument(
            f"{directory} has reached the limit of {INCARNATION_MAX} starts: join again with a new ticket"
        )
    previous = previous[-PEER_PREVIOUS_NONCES_MAX:]
    started = Incarnation(
        number, int.from_bytes(entropy.random_bytes(NONCE_BYTES)) | 1, tuple(reversed(previous))
    )
    nonces = [nonce.to_bytes(NONCE_BYTES).hex() for nonce in (*previous, started.nonce)]
    fields = {"format": FORMAT, "incarnation": number, "marks": nonces}
    path = directory / INCARNATION_FILE
    try:
        write_file(path, json.dumps(fields).encode() + b"\n")
    except OSError as error:
        if error.errno not in FULL_ERRNOS or number == 1:
            raise
        _overwrite_json(path, json.dumps({**fields, "marks": nonces[-_SECTOR_NONCES:]}).encode() + b"\n")
    return started


def _overwrite_json(path: Path, data: bytes) -> None:
    """Replaces a JSON file by at most one sector, atomically and without a new block.

    Size and content reach the disk separately. So the file grows before the write and shrinks after it, and
    its reader must ignore what follows the JSON value.
    """
    with path.open("r+b", buffering=0) as file:
        for text in (file.read().ljust(len(data)), data):
            os.pwrite(file.fileno(), text, 0)
            os.fsync(file)
        file.truncate(len(data))
        os.fsync(file)


# --- files ---


def write_file(path: Path, data: bytes) -> None:
    """Replaces `path` with `data`, atomically and durably, with mode 0600."""
    draft = path.with_name(f"{path.name}.new")
    draft.unlink(missing_ok=True)  # it may have been left with another mode
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(descriptor)
    draft.rename(path)
    sync_directory(path.parent)


def _has_files(directory: Path) -> bool:
    return presence.is_dir(directory) and any(directory.iterdir())


def remove_file(path: Path) -> None:
    """Removes a file durably. A missing file is no error."""
    path.unlink(missing_ok=True)
    sync_directory(path.parent)
