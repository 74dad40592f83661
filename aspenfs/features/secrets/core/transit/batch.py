"""Processes the items of a request in the same way, whether it has a single item or a `batch_input`.

An invalid item gets its own error and does not stop the others. Long batches run off the event loop.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.executor import Executor
from aspenfs.features.access.core.request import JSON, SecretsResponse
from aspenfs.features.secrets.core.transit.keys import KeyVersion
from aspenfs.features.secrets.core.transit.keystore import KeyStore, StoredKey

ITEMS_MAX: Final = 100_000
BATCH_US_MAX: Final = 60_000_000  # estimated time of a batch, which cannot be cancelled once it runs
INLINE_US_MAX: Final = 5_000  # work that may block the event loop; heartbeats are due every 100 ms
BYTES_PER_US: Final = 200  # of base64 and ciphers together
READ_INLINE_MAX: Final = 1_000  # items, some 5 µs each
PREFIX: Final = "vault:v"
TOO_OLD: Final = "ciphertext or signature version is disallowed by policy (too old)"


class BatchTask(NamedTuple):
    """A parsed item. `extra` is its associated data or signature; `target` is the key version to
    rewrap to.
    """

    version: int
    data: bytes = b""
    context: bytes = b""
    extra: bytes = b""
    target: int = 0

    def __repr__(self) -> str:
        return f"<Task of version {self.version}>"  # never the text


ItemResult = dict[str, Any]
ItemOutcome = ItemResult | errors.InvalidArgument
ParseItem = Callable[[JSON], BatchTask | ItemResult]  # an ItemResult needs no further processing
ProcessItem = Callable[[BatchTask, Mapping[int, KeyVersion]], ItemResult]


class BatchItems(NamedTuple):
    """The items of a request. `one` is true if there is no `batch_input`, so the request itself is the only
    item.
    """

    items: Sequence[JSON]
    one: bool

    @classmethod
    def of(cls, data: JSON) -> BatchItems:
        inputs = data.get("batch_input")
        if inputs is None:
            return cls([data], True)
        if not isinstance(inputs, list):
            raise errors.InvalidArgument("batch_input: must be a list")
        if not inputs:
            raise errors.InvalidArgument("missing batch input to process")
        if len(inputs) > ITEMS_MAX:
            raise errors.InvalidArgument(
                f"batch_input has too many items: {len(inputs)}, the limit is {ITEMS_MAX}"
            )
        for index, item in enumerate(inputs):
            if not isinstance(item, Mapping):
                raise errors.InvalidArgument(f"batch_input: item {index} must be an object")
        return cls(inputs, False)

    def have_context(self) -> bool:
        """Returns whether the items have a derivation context. Raises InvalidArgument if only some of them
        do.
        """
        having = sum(bool(item.get("context")) for item in self.items)
        if having not in (0, len(self.items)):
            raise errors.InvalidArgument("context should be set either in all the request blocks or in none")
        return having > 0


async def perform(
    keys: KeyStore, work: Executor, found: StoredKey, items: BatchItems, read: ParseItem, do: ProcessItem
) -> Sequence[ItemOutcome]:
    """Parses each item with `read` and processes it with `do`. Returns each item's result or error,
    in order.
    """
    count = len(items.items)
    kind = found.key.key_type
    if count * kind.operation_us > BATCH_US_MAX:
        most = BATCH_US_MAX // kind.operation_us
        raise errors.InvalidArgument(
            f"batch_input has too many items: {count}, the limit for {kind.name} is {most}"
        )

    def read_all() -> list[BatchTask | ItemOutcome]:
        return [_read(read, item) for item in items.items]

    tasks = await work(read_all) if count > READ_INLINE_MAX else read_all()
    ready = [task for task in tasks if isinstance(task, BatchTask)]
    versions = await keys.versions(found, {task.version for task in ready} | {task.target for task in ready})

    def run() -> Sequence[ItemOutcome]:
        return [_do(do, task, versions) if isinstance(task, BatchTask) else task for task in tasks]

    size = sum(len(task.data) for task in ready)
    if len(ready) * kind.operation_us + size // BYTES_PER_US > INLINE_US_MAX:
        return await work(run)
    return run()


def _read(read: ParseItem, item: JSON) -> BatchTask | ItemOutcome:
    try:
        return read(item)
    except errors.InvalidArgument as error:
        return error


def _do(do: ProcessItem, task: BatchTask, versions: Mapping[int, KeyVersion]) -> ItemOutcome:
    try:
        return do(task, versions)
    except errors.InvalidArgument as error:
        return error


def pick(versions: Mapping[int, KeyVersion], number: int) -> KeyVersion:
    version = versions.get(number)
    if version is None:
        raise errors.InvalidArgument("no such key version")
    return version


def respond(
    items: BatchItems, outcomes: Sequence[ItemOutcome], blank: JSON, failure: int = 0
) -> SecretsResponse:
    """Builds the response from the items' outcomes. The error of a request that is not a batch is raised.

    A failed item gets the fields `blank` beside its error. `failure` is the HTTP status if any item failed.
    """
    if items.one:
        if isinstance(outcomes[0], errors.InvalidArgument):
            raise outcomes[0]
        return SecretsResponse(data=outcomes[0])
    results: list[ItemResult] = []
    failed = False
    for item, outcome in zip(items.items, outcomes, strict=True):
        if isinstance(outcome, errors.InvalidArgument):
            failed = True
            outcome = {**blank, "error": str(outcome)}
        reference = item.get("reference")
        outcome["reference"] = reference if isinstance(reference, str) else ""
        results.append(outcome)
    return SecretsResponse(data={"batch_results": results}, status=failure if failed else 0)


def failure_status(data: JSON, outcomes: Sequence[ItemOutcome]) -> int:
    """Returns the status for a batch with errors: `partial_failure_response_code` if an item succeeded, else
    400.
    """
    wanted = fields.integer(data, "partial_failure_response_code", 400)
    done = any(not isinstance(outcome, errors.InvalidArgument) for outcome in outcomes)
    return wanted if done and 200 <= wanted <= 599 else 400


# --- vault:v1:… ---


def versioned(number: int, text: str) -> str:
    return f"{PREFIX}{number}:{text}"


def split_versioned(text: str, kind: str) -> tuple[int, str]:
    """Splits `vault:vN:TEXT` into N and TEXT. `kind` names the input in error messages."""
    text = text.strip("\ufeff \t\r\n")
    if not text.startswith(PREFIX):
        raise errors.InvalidArgument(f"invalid {kind}: no prefix")
    number, colon, rest = text[len(PREFIX) :].partition(":")
    if not colon:
        raise errors.InvalidArgument(f"invalid {kind}: wrong number of fields")
    if not (number.isascii() and number.isdigit() and len(number) < 10):
        raise errors.InvalidArgument(f"invalid {kind}: version number could not be decoded")
    return int(number), rest
