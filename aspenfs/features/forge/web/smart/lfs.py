"""The API of Git LFS below /forge/<repo>.git/info/lfs/: batch, basic transfers and locks (git-lfs,
docs/api/). The router has checked that the client may read the repository. The transfer over SSH
uses the public functions too.
"""

import json
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from aspenfs import errors
from aspenfs.features.forge.core.audit import recorded_push
from aspenfs.features.forge.core.lfs import locks
from aspenfs.features.forge.core.lfs.objects import LfsReader
from aspenfs.features.forge.core.lfs.pointers import OID, check_pointer
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service import lfs
from aspenfs.features.forge.web.authentication import Visitor
from aspenfs.features.forge.web.smart.exchange import HttpExchange
from aspenfs.limits import CHUNK_BYTES_MAX, HTTP_SMALL_BODY_BYTES
from aspenfs.web.downloads import requested_part, send_range, while_connected
from aspenfs.web.json_body import parse
from aspenfs.web.worker import client_of

MEDIA_TYPE: Final = "application/vnd.git-lfs+json"
BATCH_OBJECTS_MAX: Final = 500  # git-lfs sends 100; they fit a small body
_ANONYMOUS_PIECE_BYTES: Final = CHUNK_BYTES_MAX // 4  # in memory for each download that anybody can start
_UNLOCK: Final = re.compile("locks/([^/]+)/unlock")

Json = Mapping[str, Any]


async def answer(exchange: HttpExchange, visitor: Visitor, repository: Repository) -> None:
    method = exchange.request.scope["method"]
    path = exchange.request.path_params["rest"]
    oid = path.removeprefix("objects/")
    status = 200
    names_object = oid != path and OID.fullmatch(oid)
    if names_object and method in ("GET", "HEAD"):
        return await _download(exchange, visitor, repository, oid)
    if names_object and method == "PUT":
        result = await _upload(exchange, visitor, repository, oid)
    elif (method, path) == ("POST", "objects/batch"):
        result = await _batch(exchange, visitor, repository)
    elif (method, path) == ("GET", "locks"):
        result = list_locks(exchange.request.query_params, repository)
    elif (method, path) == ("POST", "locks"):
        status, result = await create_lock(await _body(exchange), visitor, repository)
    elif (method, path) == ("POST", "locks/verify"):
        result = _verify_locks(await _body(exchange), pusher(visitor, repository), repository)
    elif method == "POST" and (matched := _UNLOCK.fullmatch(path)):
        who = visitor.changer(repository)
        force = (await _body(exchange)).get("force") is True
        result = {"lock": describe_lock(await locks.unlock(repository, matched[1], who, force=force))}
    else:
        raise errors.NotFound("unknown Git LFS request")
    has_written = method != "GET" and path not in ("objects/batch", "locks/verify")
    if has_written:
        await repository.store.committed(repository.store.revision)
    await exchange.begin(MEDIA_TYPE, status)
    await exchange.end(json.dumps(result).encode())


async def _body(exchange: HttpExchange) -> Json:
    return parse(await exchange.read_all(HTTP_SMALL_BODY_BYTES))


def pusher(visitor: Visitor, repository: Repository) -> Principal:
    """Returns the principal for an upload. Raises AccessDenied or NotPermitted."""
    with recorded_push(repository.settings.name, visitor.who, act="lfs.write"):
        who = visitor.changer(repository)
        settings = repository.settings
        if not settings.may_push(who):
            raise errors.NotPermitted(f"{settings.name}: {who.name} may not write")
    return who


# --- objects ---


async def _batch(exchange: HttpExchange, visitor: Visitor, repository: Repository) -> Json:
    batch = await _body(exchange)
    operation = batch.get("operation")
    objects = batch.get("objects")
    transfers = batch.get("transfers")
    if operation not in ("upload", "download"):
        raise errors.InvalidArgument("operation: must be upload or download")
    if not isinstance(objects, list) or not all(isinstance(entry, dict) for entry in objects):
        raise errors.InvalidArgument("objects: must be a list, each with oid and size")
    if len(objects) > BATCH_OBJECTS_MAX:
        raise errors.TooLarge(
            f"a batch cannot have more than {BATCH_OBJECTS_MAX} objects: lower lfs.transfer.batchSize"
        )
    if transfers and not (isinstance(transfers, list) and "basic" in transfers):
        raise errors.InvalidArgument("transfers: only basic is supported")
    if batch.get("hash_algo") not in (None, "", "sha256"):
        raise errors.Conflict("hash_algo: only sha256 is supported")
    if operation == "upload":
        pusher(visitor, repository)
    request = exchange.request
    answers = []
    # Behind a proxy that ends TLS. The header changes only the answer to the client that has sent it.
    scheme = "https" if request.headers.get("x-forwarded-proto") == "https" else request.scope["scheme"]
    base = f"{scheme}://{request.headers.get('host', '')[:300]}{quote(request.scope['path'])}"
    for pointer in objects:
        outcome: dict[str, Any] = {"oid": pointer.get("oid"), "size": pointer.get("size")}
        try:
            if await needs_transfer(repository, operation, pointer):
                outcome["actions"] = {operation: {"href": base.removesuffix("batch") + pointer["oid"]}}
        except (errors.InvalidArgument, errors.TooLarge, errors.NotFound) as error:
            outcome["error"] = {
                "code": 404 if isinstance(error, errors.NotFound) else 422,
                "message": str(error),
            }
        answers.append(outcome)
    return {"transfer": "basic", "objects": answers, "hash_algo": "sha256"}


async def needs_transfer(repository: Repository, operation: str, given: Json) -> bool:
    """Returns whether an object of a batch is to be sent. Raises InvalidArgument, TooLarge or NotFound."""
    pointer = check_pointer(given.get("oid"), given.get("size"))
    is_upload = operation == "upload"
    stored = await repository.lfs.rely_on(pointer.oid) if is_upload else repository.lfs.find(pointer.oid)
    if stored is None and not is_upload:
        raise missing_error(repository, pointer.oid)
    if stored is not None and stored.size != pointer.size:
        raise errors.InvalidArgument(f"LFS object {pointer.oid} has {stored.size} bytes, not {pointer.size}")
    return stored is None or not is_upload


def missing_error(repository: Repository, oid: str) -> errors.NotFound:
    return errors.NotFound(
        f"{repository.settings.name} has no LFS object {oid}: "
        "run `git lfs push --all origin` in a clone that has it"
    )


async def _upload(exchange: HttpExchange, visitor: Visitor, repository: Repository, oid: str) -> Json:
    pusher(visitor, repository)
    length = exchange.request.headers.get("content-length", "")
    if not length.isdecimal():
        raise errors.InvalidArgument("an upload needs a Content-Length header")
    client_of(exchange.request.scope).expect_bulk()
    await lfs.receive(repository, check_pointer(oid, int(length)), exchange.read, visitor.service.forge.clock)
    return {}


async def _download(exchange: HttpExchange, visitor: Visitor, repository: Repository, oid: str) -> None:
    stored = repository.lfs.find(oid)
    headers = exchange.request.headers
    if stored is None:
        raise missing_error(repository, oid)
    reader = LfsReader(repository.lfs, stored)
    status, span, more = requested_part(headers, stored.size, oid)
    step = _ANONYMOUS_PIECE_BYTES if visitor.is_anonymous else CHUNK_BYTES_MAX
    await exchange.read_all(0)
    await exchange.begin(
        "application/octet-stream", status, *((name.encode(), value.encode()) for name, value in more.items())
    )
    send = partial(send_range, reader.read, span, step, exchange.write)
    if exchange.request.scope["method"] == "HEAD" or await while_connected(exchange.wait_gone, send):
        await exchange.end()


# --- locks ---


def describe_lock(lock: locks.LfsLock) -> Json:
    time = datetime.fromtimestamp(lock.locked_ns // 10**9, UTC)
    return {"id": lock.id, "path": lock.path, "locked_at": f"{time:%FT%TZ}", "owner": {"name": lock.owner}}


async def create_lock(given: Json, visitor: Visitor, repository: Repository) -> tuple[int, Json]:
    who = visitor.changer(repository)
    now_ns = visitor.service.forge.clock.time_ns()
    lock, is_new = await locks.lock(repository, given.get("path"), who, now_ns)
    if is_new:
        return 201, {"lock": describe_lock(lock)}
    return 409, {"lock": describe_lock(lock), "message": f"{lock.path} is locked by {lock.owner}"}


def _page(given: Json, repository: Repository) -> tuple[list[locks.LfsLock], Json]:
    limit = str(given.get("limit") or 0)
    if not limit.isdecimal():
        raise errors.InvalidArgument("limit: must be a number")
    page_locks, cursor = locks.page(repository, str(given.get("cursor") or ""), int(limit[:9]))
    return page_locks, {"next_cursor": cursor} if cursor else {}


def list_locks(given: Json, repository: Repository) -> Json:
    path = given.get("path")
    identity = given.get("id")
    if not path and not identity:
        page_locks, more = _page(given, repository)
        return {"locks": list(map(describe_lock, page_locks)), **more}
    lock = locks.of_path(repository, path) if path else locks.of_id(repository, str(identity))
    if lock is None or identity not in (None, "", lock.id):  # with both a path and an id, both must fit
        return {"locks": []}
    return {"locks": [describe_lock(lock)]}


def _verify_locks(given: Json, who: Principal, repository: Repository) -> Json:
    page_locks, more = _page(given, repository)
    return {
        "ours": [describe_lock(lock) for lock in page_locks if locks.is_held_by(lock, who)],
        "theirs": [describe_lock(lock) for lock in page_locks if not locks.is_held_by(lock, who)],
        **more,
    }
