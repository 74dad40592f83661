"""One item or a batch of them: each is read, done and answered alike.

An item that is wrong gives an error of its own; the others are done. A batch that takes long is done
elsewhere, so that the node goes on meanwhile.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.secrets import fields
from aspenfs.secrets.request import JSON, Response
from aspenfs.secrets.transit.keys import Version
from aspenfs.secrets.transit.keystore import KeyStore, StoredKey
from aspenfs.secrets.work import Work

ITEMS_MAX: Final = 100_000
BATCH_US_MAX: Final = 60_000_000  # nothing ends a signature that has begun
INLINE_US_MAX: Final = 5_000  # work that the node stands still for; heartbeats are due every 100 ms
BYTES_PER_US: Final = 200  # of base64 and ciphers together
READ_INLINE_MAX: Final = 1_000  # items, some 5 µs each
PREFIX: Final = "vault:v"
TOO_OLD: Final = "ciphertext or signature version is disallowed by policy (too old)"


class Task(NamedTuple):
    """An item that was read. `extra`: associated data, or a signature. `target`: the version to rewrap to."""

    version: int
    data: bytes = b""
    context: bytes = b""
    extra: bytes = b""
    target: int = 0

    def __repr__(self) -> str:
        return f"<Task of version {self.version}>"  # never the text


Answer = dict[str, Any]
Outcome = Answer | errors.InvalidArgument
Read = Callable[[JSON], Task | Answer]  # an Answer is the final one already
Do = Callable[[Task, Mapping[int, Version]], Answer]


class Items(NamedTuple):
    """`one`: the request itself is the only item."""

    items: Sequence[JSON]
    one: bool

    @classmethod
    def of(cls, data: JSON) -> "Items":
        given = data.get("batch_input")
        if given is None:
            return cls([data], True)
        if not isinstance(given, list):
            raise errors.InvalidArgument("batch_input: is not a list")
        if not given:
            raise errors.InvalidArgument("missing batch input to process")
        if len(given) > ITEMS_MAX:
            raise errors.InvalidArgument(f"batch_input: {len(given)} items; {ITEMS_MAX} are possible")
        for index, item in enumerate(given):
            if not isinstance(item, Mapping):
                raise errors.InvalidArgument(f"batch_input: item {index} is not an object")
        return cls(given, False)

    def have_context(self) -> bool:
        """InvalidArgument if some have one and some do not."""
        having = sum(bool(item.get("context")) for item in self.items)
        if having not in (0, len(self.items)):
            raise errors.InvalidArgument("context should be set either in all the request blocks or in none")
        return having > 0


async def perform(
    keys: KeyStore, work: Work, found: StoredKey, items: Items, read: Read, do: Do
) -> Sequence[Outcome]:
    """In the order of the items."""
    count, kind = len(items.items), found.key.key_type
    if count * kind.operation_us > BATCH_US_MAX:
        most = BATCH_US_MAX // kind.operation_us
        raise errors.InvalidArgument(f"batch_input: {count} items; {most} are possible with {kind.name}")

    def read_all() -> list[Task | Outcome]:
        return [_read(read, item) for item in items.items]

    tasks = await work(read_all) if count > READ_INLINE_MAX else read_all()
    ready = [task for task in tasks if isinstance(task, Task)]
    versions = await keys.versions(found, {task.version for task in ready} | {task.target for task in ready})

    def run() -> Sequence[Outcome]:
        return [_do(do, task, versions) if isinstance(task, Task) else task for task in tasks]

    size = sum(len(task.data) for task in ready)
    if len(ready) * kind.operation_us + size // BYTES_PER_US > INLINE_US_MAX:
        return await work(run)
    return run()


def _read(read: Read, item: JSON) -> Task | Outcome:
    try:
        return read(item)
    except errors.InvalidArgument as error:
        return error


def _do(do: Do, task: Task, versions: Mapping[int, Version]) -> Outcome:
    try:
        return do(task, versions)
    except errors.InvalidArgument as error:
        return error


def pick(versions: Mapping[int, Version], number: int) -> Version:
    version = versions.get(number)
    if version is None:
        raise errors.InvalidArgument("no such key version")
    return version


def respond(items: Items, outcomes: Sequence[Outcome], blank: JSON, failure: int = 0) -> Response:
    """`blank`: what an item with an error has besides it. `failure`: the status if any item has one."""
    if items.one:
        if isinstance(outcomes[0], errors.InvalidArgument):
            raise outcomes[0]
        return Response(data=outcomes[0])
    results: list[Answer] = []
    failed = False
    for item, outcome in zip(items.items, outcomes, strict=True):
        if isinstance(outcome, errors.InvalidArgument):
            failed = True
            outcome = {**blank, "error": str(outcome)}
        reference = item.get("reference")
        outcome["reference"] = reference if isinstance(reference, str) else ""
        results.append(outcome)
    return Response(data={"batch_results": results}, status=failure if failed else 0)


def failure_status(data: JSON, outcomes: Sequence[Outcome]) -> int:
    """400, or what the caller wants if at least one item was done."""
    wanted = fields.integer(data, "partial_failure_response_code", 400)
    done = any(not isinstance(outcome, errors.InvalidArgument) for outcome in outcomes)
    return wanted if done and 200 <= wanted <= 599 else 400


# --- vault:v1:… ---


def versioned(number: int, text: str) -> str:
    return f"{PREFIX}{number}:{text}"


def split_versioned(text: str, kind: str) -> tuple[int, str]:
    """The version, and what stands behind it. `kind` is for the message."""
    text = text.strip("\ufeff \t\r\n")
    if not text.startswith(PREFIX):
        raise errors.InvalidArgument(f"invalid {kind}: no prefix")
    number, colon, rest = text[len(PREFIX) :].partition(":")
    if not colon:
        raise errors.InvalidArgument(f"invalid {kind}: wrong number of fields")
    if not (number.isascii() and number.isdigit() and len(number) < 10):
        raise errors.InvalidArgument(f"invalid {kind}: version number could not be decoded")
    return int(number), rest
