"""Commands: the payloads of the store's log entries, with their encoding and validation.

Every check that needs only the command is here. A command that has passed `check_size` or `decode` is
well-formed, and evaluation (`apply.py`) trusts it. The bytes are specified in docs/dev/design/store.md.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.limits import (
    ATTRIBUTE_BYTES_MAX,
    ATTRIBUTES_MAX,
    GROUP_OPS_MAX,
    KEY_BYTES_MAX,
    LEASE_TTL_MS_MAX,
    RENAME_OPS_MAX,
    STORE_KEY_BYTES_MAX,
    TXN_BYTES_MAX,
    TXN_OPS_MAX,
    VALUE_BYTES_MAX,
)
from aspenfs.state_machine import keys, levels, types
from aspenfs.state_machine.key_files import folder_renames
from aspenfs.state_machine.types import Compare, Operation

FORMAT = 1
TXN, LEASE_GRANT, LEASE_KEEPALIVE, LEASE_REVOKE, LEASE_EXPIRE, COMPACT, NOOP, CHECKPOINT, LEVEL = range(1, 10)
EPOCH = 10  # from feature level 3 on
GROUP = 11  # from feature level 3 on
SPARE = 12  # from feature level 6 on
ERASE = 13  # from feature level 6 on
FORGET = 14  # from feature level 11 on
CLIENT_BYTES = 16

_HISTORY_KEY_BYTES_MAX = KEY_BYTES_MAX + 2
_LEASED_KEY_BYTES_MAX = STORE_KEY_BYTES_MAX - 10  # its attachment adds a prefix and the lease id
_GROUP_HEAD_BYTES = 64  # at most, encoded, beside fences and operations
_INT64_MIN = -(1 << 63)
_INT64_MAX = (1 << 63) - 1

_packer = msgpack.Packer()  # shared: creating a packer costs as much as packing a command


class Command(NamedTuple):
    """The payload of one log entry.

    `time_ns` is log time in commands about leases (`log_clock.py`), and otherwise the proposer's wall clock.

    The `body` depends on the kind:

        TXN                            (compares, then, else_)
        LEASE_GRANT                    (lease, ttl_ms)
        LEASE_KEEPALIVE, LEASE_REVOKE  (lease,)
        LEASE_EXPIRE                   any number of leases
        COMPACT                        (revision,)
        NOOP, CHECKPOINT               ()
        LEVEL                          (level,)
        EPOCH                          (node, lease, position); it begins a writer epoch
        GROUP                          (node, lease, after, last, fences, operations)
        SPARE                          (revision, bytes_max, age_s, steps, busy keys)
        ERASE                          (start, end)
        FORGET                         any number of (key, revision, number, moved_to)

    `by` is the stamp for the users' keys that it changes, from feature level 8 on (`attribution.py`).
    """

    kind: int
    time_ns: int
    dedup: tuple[bytes, int] | None
    body: tuple[Any, ...]
    by: bytes = b""


def operations_of(command: Command) -> Sequence[Operation]:
    """Returns all operations that a command may run, from both branches of a transaction."""
    if command.kind == TXN:
        _, then, else_ = command.body
        return [*then, *else_]
    return command.body[-1] if command.kind == GROUP else ()


def may_take_long(command: Command) -> bool:
    """Whether a command may delete or compare so many user keys that its evaluation takes seconds."""
    if command.kind != TXN:
        return command.kind in (LEASE_REVOKE, LEASE_EXPIRE)
    compares, then, else_ = command.body
    for operation in (*then, *else_):
        if operation[0] == types.DELETE_RANGE:
            _, start, end = operation
            is_one_key = end == start + b"\0"
            if start.startswith(keys.KEYS) and not is_one_key:
                return True
    return bool(compares) and any(compare[0] == types.EACH for compare in compares)


def ranges_of(command: Command) -> list[tuple[bytes, bytes]]:
    """Returns the key ranges that a command walks, for one that `may_take_long`.

    Those are the ranges that it deletes or compares, or the lists of the keys of the leases that it ends.
    """
    if command.kind != TXN:
        return [keys.attached_range(lease) for lease in command.body]
    deleted = [operation[1:] for operation in operations_of(command) if operation[0] == types.DELETE_RANGE]
    compares, _, _ = command.body
    compared = [(start, operand[0]) for target, _, start, operand in compares if target == types.EACH]
    return deleted + compared


def encode(command: Command) -> bytes:
    """Encodes a command for the log. Raises InvalidArgument for a value that msgpack cannot pack."""
    fields = command if command.by else command[:-1]  # older releases know no stamp
    try:
        packed: bytes = _packer.pack((FORMAT, *fields))
    except (TypeError, ValueError, OverflowError) as error:
        raise errors.InvalidArgument(f"command cannot be encoded: {error}") from error
    return packed


def decode(data: bytes | bytearray | memoryview) -> Command:
    """Decodes and validates a command. Raises InvalidArgument for any malformed input, however hostile.

    Raises NotSupported for a command from a newer release: a node that skipped it would diverge from the
    others.
    """
    try:
        fields = msgpack.unpackb(data, use_list=False)
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise errors.InvalidArgument(f"cannot decode the command: {error}") from error
    if type(fields) is not tuple or not fields or type(fields[0]) is not int:
        raise errors.InvalidArgument("malformed command: expected an array that begins with a format number")
    if fields[0] > FORMAT:
        raise _unknown(f"a command of format {fields[0]}")
    if len(fields) == 5:
        fields += (b"",)  # it has no stamp
    if len(fields) != 6 or fields[0] != FORMAT:
        raise errors.InvalidArgument("unknown command format")
    command = tuple.__new__(Command, fields[1:])
    try:
        _check(command, len(data))
    except (TypeError, ValueError, IndexError, KeyError, AttributeError, OverflowError) as error:
        raise errors.InvalidArgument(f"malformed command: {error}") from error
    except _Newer as error:
        raise _unknown(str(error)) from error
    except errors.AspenError as error:
        raise errors.InvalidArgument(f"malformed command: {error}") from error
    return command


def peek_group(data: bytes, start: int) -> Command | None:
    """Decodes only the node and lease of a GROUP that this node encoded at `start`.

    Returns None for other kinds. Unlike `decode`, its cost does not grow with the group.
    """
    head = msgpack.Unpacker(max_buffer_size=_GROUP_HEAD_BYTES)
    head.feed(data[start : start + _GROUP_HEAD_BYTES])
    with suppress(ValueError, msgpack.UnpackException):
        head.read_array_header()
        if (head.unpack(), head.unpack()) == (FORMAT, GROUP):
            time_ns = head.unpack()
            dedup = head.unpack()
            head.read_array_header()  # of the body
            node = head.unpack()
            lease = head.unpack()
            return Command(GROUP, time_ns, dedup, (node, lease))
    return None


class _Newer(errors.InvalidArgument):
    """A command uses something that this release does not support, but a newer one may."""


def _unknown(what: str) -> errors.NotSupported:
    return errors.NotSupported(f"{what}: a newer release of aspenfs wrote it; upgrade this node")


def _check(command: Command, encoded_len: int) -> None:
    """Checks the fields that all commands have, and then the body by its kind.

    A body of the wrong length fails where it is unpacked. A kind beyond the last known one raises _Newer,
    since a later release may have written it.
    """
    kind, time_ns, dedup, body, by = command
    if type(kind) is not int or type(time_ns) is not int or not 0 <= time_ns <= _INT64_MAX:
        raise errors.InvalidArgument("the command has an invalid kind or time")
    if type(body) is not tuple or type(by) is not bytes:
        raise errors.InvalidArgument("the command has an invalid body or stamp")
    if dedup is not None:
        check_dedup(dedup)
    if kind == TXN:
        compares, then, else_ = body
        check_size(compares, then, else_, encoded_len)
    elif kind == LEASE_GRANT:
        check_lease(*body)
    elif kind in (LEASE_KEEPALIVE, LEASE_REVOKE, COMPACT):
        (argument,) = body
        check_natural(argument)
    elif kind == LEASE_EXPIRE:
        for lease in body:
            check_natural(lease)
    elif kind == LEVEL:
        (level,) = body
        check_level(level)
    elif kind == EPOCH:
        node, lease, position = body
        _check_writer(node, lease, position)
    elif kind == GROUP:
        _check_group(body, encoded_len)
    elif kind == SPARE:
        revision, bytes_max, age_s, steps, busy = body
        for number in (revision, bytes_max, age_s, steps):
            check_natural(number)
        _check_all_bytes(busy)
    elif kind == ERASE:
        start, end = body
        _check_all_bytes((start, end))
    elif kind == FORGET:
        for key, revision, number, moved_to in body:
            _check_all_bytes((key, moved_to))
            check_natural(revision)
            check_natural(number)
            if not key.startswith(keys.KEYS) or max(len(key), len(moved_to)) > _HISTORY_KEY_BYTES_MAX:
                raise errors.InvalidArgument("only versions of users' keys can be erased")
    elif kind > FORGET:
        raise _Newer(f"a command of kind {kind}")
    elif kind not in (NOOP, CHECKPOINT) or body:
        raise errors.InvalidArgument(f"unknown kind of command: {kind}")


def _check_all_bytes(items: tuple[bytes, ...]) -> None:
    if type(items) is not tuple or any(type(key) is not bytes for key in items):
        raise errors.InvalidArgument("keys must be bytes")


def _check_writer(node: int, lease: int, position: int) -> None:
    check_natural(node)
    check_lease(lease, LEASE_TTL_MS_MAX)
    check_natural(position)


def _check_group(body: tuple[Any, ...], encoded_len: int) -> None:
    node, lease, after, last, fences, operations = body
    _check_writer(node, lease, after)
    check_natural(last)
    if last <= after or len(operations) > GROUP_OPS_MAX:
        raise errors.InvalidArgument("a group has invalid positions or too many operations")
    check_size(fences, (), (), encoded_len)
    for operation in operations:
        _check_operation(operation)


def check_accepted(fences: Sequence[Compare], operations: Sequence[Operation]) -> int:
    """Validates a speculative transaction for a GROUP, like `check_size`. Returns its encoded size."""
    check_size(fences, operations, (), 0)
    size = len(_packer.pack((fences, operations))) + _GROUP_HEAD_BYTES
    if size > TXN_BYTES_MAX:
        raise errors.TxnTooLarge(f"the transaction is too large: {size} bytes, the limit is {TXN_BYTES_MAX}")
    return size


def check_dedup(dedup: tuple[bytes, int]) -> None:
    client, sequence = dedup
    if type(client) is not bytes or len(client) != CLIENT_BYTES:
        raise errors.InvalidArgument(f"a client id must be {CLIENT_BYTES} bytes long")
    if type(sequence) is not int or not 1 <= sequence <= _INT64_MAX:
        raise errors.InvalidArgument("a sequence number must be a positive 64-bit integer")


def check_level(level: int) -> None:
    check_natural(level)
    if level <= levels.FIRST:
        raise errors.InvalidArgument(f"cannot raise the feature level to {level}")
    if level > levels.KNOWN:
        raise _Newer(f"feature level {level}")


def check_lease(lease: int, ttl_ms: int) -> None:
    if type(lease) is not int or not 1 <= lease <= _INT64_MAX:
        raise errors.InvalidArgument(f"invalid lease id {lease!r}")
    if type(ttl_ms) is not int or not 1 <= ttl_ms <= LEASE_TTL_MS_MAX:
        raise errors.InvalidArgument(
            f"a lease's TTL must be between 1 and {LEASE_TTL_MS_MAX} ms, not {ttl_ms!r}"
        )


def check_size(
    compares: Sequence[Compare], then: Sequence[Operation], else_: Sequence[Operation], encoded_len: int
) -> None:
    """Checks that a transaction is well-formed and within the limits.

    Raises TxnTooLarge for too many items or bytes, NameTooLong for a key, TooLarge for a value, and
    InvalidArgument for an empty or reserved key, a wrong type, or a number beyond 64 bits.
    """
    if len(compares) > TXN_OPS_MAX or len(then) > TXN_OPS_MAX or len(else_) > TXN_OPS_MAX:
        ops_max = RENAME_OPS_MAX if folder_renames.is_declared(then) else TXN_OPS_MAX
        if max(len(compares), len(then), len(else_)) > ops_max:
            raise errors.TxnTooLarge(
                f"a transaction may have at most {ops_max} compares, and as many operations in each branch"
            )
    if encoded_len > TXN_BYTES_MAX:
        raise errors.TxnTooLarge(
            f"the transaction is too large: {encoded_len} bytes, the limit is {TXN_BYTES_MAX}"
        )
    for compare in compares:
        target, operator, key, operand = compare
        if target == types.EXISTS and operator == types.EQUAL and (operand is True or operand is False):
            _check_key(key)
        else:
            _check_compare(target, operator, key, operand)
    for operation in then:
        _check_operation(operation)
    for operation in else_:
        _check_operation(operation)


def _check_key(key: bytes) -> None:
    # A valid key takes the fast path; only the slow path works out the error message.
    if type(key) is bytes and key >= b"\x01" and len(key) <= _HISTORY_KEY_BYTES_MAX:
        if len(key) > 2 or key not in keys.HISTORY_KEYSPACES:
            return
        raise errors.InvalidArgument("empty key")
    if type(key) is not bytes:
        raise errors.InvalidArgument(f"a key must be bytes, not {type(key).__name__}")
    if key < b"\x01":
        raise errors.InvalidArgument("empty key" if not key else "keys that begin with 0x00 are reserved")
    bytes_max = _HISTORY_KEY_BYTES_MAX if key[:2] in keys.HISTORY_KEYSPACES else STORE_KEY_BYTES_MAX
    if len(key) > bytes_max:
        raise errors.NameTooLong(f"the key is too long: {len(key)} bytes, the limit is {bytes_max}")


def _check_bounds(start: bytes, end: bytes) -> None:
    if type(start) is not bytes or type(end) is not bytes:
        raise errors.InvalidArgument("the start and end of a range must be bytes")
    if len(start) > STORE_KEY_BYTES_MAX or len(end) > STORE_KEY_BYTES_MAX:
        raise errors.NameTooLong(
            f"the start or end of the range is too long: the limit is {STORE_KEY_BYTES_MAX} bytes"
        )


def _check_value(value: bytes) -> None:
    if type(value) is not bytes:
        raise errors.InvalidArgument(f"a value must be bytes, not {type(value).__name__}")
    if len(value) > VALUE_BYTES_MAX:
        raise errors.TooLarge(f"the value is too large: {len(value)} bytes, the limit is {VALUE_BYTES_MAX}")


def check_natural(value: int) -> None:
    if type(value) is not int or not 0 <= value <= _INT64_MAX:
        raise errors.InvalidArgument(f"expected a non-negative 63-bit integer, not {value!r}")


def _int64(value: int) -> None:
    if type(value) is not int or not _INT64_MIN <= value <= _INT64_MAX:
        raise errors.InvalidArgument(f"expected a signed 64-bit integer, not {value!r}")


def _check_offset(offset: int, size: int) -> None:
    if type(offset) is not int or offset < 0:
        raise errors.InvalidArgument(f"invalid offset {offset!r}")
    if offset + size > VALUE_BYTES_MAX:
        raise errors.TooLarge(
            f"the value is too large: {offset + size} bytes, the limit is {VALUE_BYTES_MAX}"
        )


def _check_compare(target: int, operator: int, key: bytes, operand: Any) -> None:
    if type(target) is not int or type(operator) is not int or not types.EQUAL <= operator <= types.GREATER:
        raise errors.InvalidArgument("invalid target or operator in a compare")
    if target == types.RANGE_EMPTY:
        _check_bounds(key, operand)
        if operator != types.EQUAL:
            raise errors.InvalidArgument("a range can be compared only with EQUAL")
        return
    if target == types.EACH:
        end, target, operand = operand  # the compare for each key of the range, which is checked below
        _check_bounds(key, end)
        if type(target) is not int or not types.CREATE_REVISION <= target <= types.VALUE:
            raise errors.InvalidArgument(f"invalid compare target {target!r} for a range")
    else:
        _check_key(key)
    if target in (types.CREATE_REVISION, types.MOD_REVISION, types.VERSION):
        _int64(operand)
    elif target == types.VALUE:
        _check_value(operand)
    elif target == types.FIELD:
        offset, value = operand
        _check_offset(offset, 8)
        _int64(value)
    elif target > types.EACH:
        raise _Newer(f"compare target {target}")
    else:
        raise errors.InvalidArgument(f"invalid compare target {target!r}")


def _check_operation(operation: Operation) -> None:
    """Checks the shape and the limits of one operation of a transaction, by its code.

    A put is the common case, so its value and lease are tested in place, and their checkers are called only
    where they may have something to refuse. A code beyond the last known one raises _Newer.
    """
    code = operation[0]
    if code == types.PUT or code == types.UPDATE:
        _, key, value, lease, attributes = operation
        _check_key(key)
        if type(value) is not bytes or len(value) > VALUE_BYTES_MAX:
            _check_value(value)
        if lease != 0 or type(lease) is not int:  # False and 0.0 equal 0 too
            check_natural(lease)
            if len(key) > _LEASED_KEY_BYTES_MAX:
                raise errors.NameTooLong(
                    f"the key is too long for a lease: {len(key)} bytes, the limit is {_LEASED_KEY_BYTES_MAX}"
                )
        if attributes is not None or code == types.UPDATE:
            _check_attributes(attributes)
    elif code == types.MERGE:
        _, key, edits = operation
        _check_key(key)
        if type(edits) is not tuple or len(edits) > TXN_OPS_MAX:
            raise errors.InvalidArgument(f"a merge can have at most {TXN_OPS_MAX} edits")
        for edit in edits:
            _check_edit(edit)
    elif code == types.DELETE or code == types.GET:
        _, key = operation
        _check_key(key)
    elif code == types.DELETE_RANGE:
        _, start, end = operation
        _check_bounds(start, end)
    elif code == types.RANGE:
        _, start, end, limit = operation
        _check_bounds(start, end)
        check_natural(limit)
    elif code == types.TOUCH:
        _, folder, mtime_ns = operation
        _check_bounds(folder, b"")
        if mtime_ns is not None:
            _int64(mtime_ns)
    elif type(code) is int and code > types.TOUCH:
        raise _Newer(f"operation {code}")
    else:
        raise errors.InvalidArgument(f"invalid operation {code!r}")


def _check_edit(edit: types.Edit) -> None:
    code = edit[0]
    if code == types.ADD or code == types.MAX:
        _, offset, value = edit
        if type(offset) is not int or not 0 <= offset <= VALUE_BYTES_MAX - 8:
            _check_offset(offset, 8)
        if type(value) is not int or not _INT64_MIN <= value <= _INT64_MAX:
            _int64(value)
    elif code == types.PATCH:
        _, offset, data = edit
        _check_value(data)
        _check_offset(offset, len(data))
    elif code == types.APPEND:
        _, data = edit
        _check_value(data)
    elif code == types.CUT:
        _, size = edit
        _check_offset(size, 0)
    elif code == types.ATTRIBUTES:
        _, attributes = edit
        _check_attributes(attributes)
    elif type(code) is int and code > types.ATTRIBUTES:
        raise _Newer(f"edit {code}")
    else:
        raise errors.InvalidArgument(f"invalid edit {code!r}")


def _check_attributes(attributes: types.Attributes) -> None:
    if type(attributes) is not dict:
        raise errors.InvalidArgument("attributes must be a dict")
    if len(attributes) > ATTRIBUTES_MAX:
        raise errors.TooLarge(f"a key may have at most {ATTRIBUTES_MAX} attributes")
    for name, value in attributes.items():
        if type(name) is not str or not 1 <= len(name) <= 255:
            raise errors.InvalidArgument(f"invalid attribute name: {name!r}")
        if type(value) is int:
            _int64(value)
        elif type(value) is not bytes and type(value) is not str:
            raise errors.InvalidArgument(
                f"attribute {name} must be int, bytes or str, not {type(value).__name__}"
            )
        elif len(value) > ATTRIBUTE_BYTES_MAX:
            raise errors.TooLarge(f"attribute {name} is too large: the limit is {ATTRIBUTE_BYTES_MAX} bytes")
