"""The control methods for issues, patches, reviews, checks, the policy and the reflog.

Every method but `waiting` takes `name`, the repository. All take `user`, the account to act as. That is safe
because the socket admits only root and the owner of the state directory, who could write any row anyway. Long
results are streamed as items.
"""

import pwd
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import asdict
from functools import partial
from typing import Any, Final, TypeVar

from aspenfs import errors
from aspenfs.control.command import Call, Command
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.history import GitHistory
from aspenfs.features.forge.core.names import HEADS, TAGS, printable_ref
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.tracker.items import (
    KINDS,
    MERGE,
    OPEN,
    PATCH,
    ItemComment,
    LinePosition,
    PatchRevision,
    ReviewThread,
    TrackerItem,
)
from aspenfs.features.forge.core.tracker.revisions import PatchChanges, parse_position, revision_of
from aspenfs.features.forge.core.validation import check_choice
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.limits import CONTROL_PAGE_BYTES
from aspenfs.text import json_bytes

T = TypeVar("T")


class _Request:
    """One control call, with its user and repository. Raises NotPermitted if the user may not read that."""

    def __init__(self, service: ForgeService, call: Call) -> None:
        self.forge, self.call = service.forge, call
        self.who = _who(service, call)
        self.repository = self.forge.find(self.get("name", ""))
        if not self.repository.settings.may_read(self.who):
            raise errors.NotPermitted(f"{self.repository.settings.name}: {self.who.name} is not a reader")
        self.tracker = self.forge.tracker(self.repository)
        self.history = GitHistory(self.repository, service.host.git)
        self.changes = PatchChanges(self.repository, service.host.git)

    def optional(self, name: str, kind: type[T]) -> T | None:
        value = self.call.params.get(name)
        if value is not None and type(value) is not kind:
            raise errors.InvalidArgument(f"{name} must be {kind.__name__}, not {type(value).__name__}")
        return value

    def get(self, name: str, default: T) -> T:
        value = self.optional(name, type(default))
        return default if value is None else value

    def names(self, name: str) -> list[str]:
        found: list[object] = self.get(name, [])
        return [str(one) for one in found]

    def item(self) -> TrackerItem:
        return self.tracker.item(self.get("number", 0), self.optional("kind", str))

    def revision(self, name: str = "revision") -> PatchRevision:
        return revision_of(self.tracker.item(self.get("number", 0), PATCH), self.optional(name, int))

    async def commit(self) -> str:
        return (await self.history.resolve(self.get("commit", "").encode())).id.decode()

    async def send(self, values: Iterable[Any]) -> None:
        for value in values:
            await self.call.item(value)


def _who(service: ForgeService, call: Call) -> Principal:
    user = call.params.get("user")
    if user is not None and not isinstance(user, str):
        raise errors.InvalidArgument(f"user must be str, not {type(user).__name__}")
    return service.people.who(_uid(user) if user else call.uid)


def _uid(user: str) -> int:
    if user.isdecimal() and len(user) <= 10 and int(user) < 2**32 - 1:
        return int(user)
    try:
        return pwd.getpwnam(user).pw_uid
    except (KeyError, ValueError):
        raise errors.NotFound(f"this host has no user {user!r}: give a name or a uid") from None


def _summary(item: TrackerItem) -> dict[str, Any]:
    names = ["number", "kind", "title", "state", "author", "labels", "assignees", "comment_count"]
    names += ["branch", "topic", "source", "head", "merged_as"] if item.kind == PATCH else []
    return {name: getattr(item, name) for name in (*names, "created_ns", "updated_ns")}


def _details(request: _Request) -> dict[str, Any]:
    tracker, item = request.tracker, request.item()
    found = _summary(item) | {"body": tracker.body(item.number)}
    if item.kind == PATCH:
        counting = tracker.counting(item)
        found["revisions"] = [revision._asdict() for revision in item.revisions]
        found["reviews"] = [
            {name: getattr(review, name) for name in ("author", "verdict", "commit", "created_ns")}
            | {"counts": review in counting}
            for review in item.reviews
        ]
        found["checks"] = [check._asdict() for check in tracker.checks(item.head)]
        found["open_threads"] = sum(thread.state == OPEN for thread in tracker.threads(item.number))
        found["obstacles"] = tracker.obstacles(item)
    return found


async def _list(request: _Request) -> None:
    kind = check_choice("kind", request.get("kind", ""), KINDS)
    filters = {name: request.get(name, "") for name in ("label", "assignee", "author", "search")}
    state, before, left = request.optional("state", str), request.get("before", 0), request.get("limit", 50)
    while left > 0 and (
        page := await request.tracker.items(kind, state, before=before, limit=left, **filters)
    ):
        await request.send(map(_summary, page))
        before, left = page[-1].number, left - len(page)


async def _show(request: _Request) -> dict[str, Any]:
    details = _details(request)
    await request.send(
        {"type": "comment" if isinstance(entry, ItemComment) else "event", **entry._asdict()}
        for entry in request.tracker.timeline(details["number"])
    )
    return details


async def _open(request: _Request) -> dict[str, Any]:
    title, body = request.get("title", ""), request.get("body", "")
    labels, assignees = request.names("labels"), request.names("assignees")
    return _summary(await request.tracker.open_issue(request.who, title, body, labels, assignees))


async def _open_patch(request: _Request) -> dict[str, Any]:
    branches = request.get("source", ""), request.get("target", "")
    texts = request.optional("title", str), request.optional("body", str)
    return _summary(await request.tracker.open_patch(request.who, *branches, *texts))


async def _edit(request: _Request) -> dict[str, Any]:
    fields = {name: request.optional(name, str) for name in ("title", "body", "state")}
    expected = request.optional("expected", dict)
    return _summary(
        await request.tracker.edit(request.item().number, request.who, expected=expected, **fields)
    )


async def _triage(labels: bool, request: _Request) -> dict[str, Any]:
    change = request.tracker.label if labels else request.tracker.assign
    return _summary(
        await change(request.item().number, request.who, request.names("add"), request.names("remove"))
    )


async def _comment(request: _Request) -> dict[str, Any]:
    number, text, replaced = request.item().number, request.get("text", ""), request.optional("replace", int)
    if replaced is None:
        return (await request.tracker.add_comment(number, request.who, text))._asdict()
    return (await request.tracker.edit_comment(number, replaced, request.who, text))._asdict()


def _position(position: LinePosition) -> dict[str, Any]:
    return {**json_bytes("path", position.path), "side": position.side, "line": position.line}


def _thread(thread: ReviewThread) -> dict[str, Any]:
    anchor, names = thread.anchor, ("number", "state", "resolved_by", "author", "created_ns")
    origin = {"revision": anchor.revision, "commit": anchor.commit, "context": anchor.context}
    return {name: getattr(thread, name) for name in names} | {"origin": _position(anchor.position) | origin}


async def _threads(request: _Request) -> None:
    """Sends each thread, followed by its comments."""
    revision, number, state = request.revision(), request.item().number, request.optional("state", str)
    threads = [one for one in request.tracker.threads(number) if state in (None, one.state)]
    comments = request.tracker.thread_comments(number)
    positions = await request.changes.positions(threads, revision)
    for thread in threads:
        position = positions[thread.number]
        await request.call.item(_thread(thread) | {"position": position and _position(position)})
        await request.send(comment._asdict() for comment in comments[thread.number])


async def _open_thread(request: _Request) -> dict[str, Any]:
    anchor = await request.changes.anchor(request.revision(), parse_position(request.get("position", "")))
    number, text = request.item().number, request.get("text", "")
    return (await request.tracker.open_thread(number, request.who, anchor, text))._asdict()


async def _reply(request: _Request) -> dict[str, Any]:
    number, text, thread = request.item().number, request.get("text", ""), request.get("thread", 0)
    return (await request.tracker.add_comment(number, request.who, text, thread))._asdict()


async def _thread_state(request: _Request) -> dict[str, Any]:
    number, thread = request.item().number, request.get("thread", 0)
    state, text = request.get("state", ""), request.get("text", "")
    return _thread(await request.tracker.set_thread_state(number, thread, request.who, state, text))


async def _review(request: _Request) -> dict[str, Any]:
    verdict, head, text = request.get("verdict", ""), request.optional("head", str), request.get("text", "")
    await request.tracker.review(request.item().number, request.who, verdict, head, text)
    return _details(request)


async def _merge(request: _Request) -> dict[str, Any]:
    merged = await request.tracker.merge(
        request.item().number,
        request.who,
        head=request.optional("head", str),
        method=request.get("how", MERGE),
        message=request.get("message", ""),
    )
    return _summary(merged)


async def _diff(request: _Request) -> dict[str, bool]:
    since = None if request.optional("since", int) is None else request.revision("since")
    output = await request.changes.diff(request.revision(), since)
    starts = range(0, len(output.stdout), CONTROL_PAGE_BYTES)
    await request.send(output.stdout[at : at + CONTROL_PAGE_BYTES] for at in starts)
    return {"cut": output.cut}


async def _checks(request: _Request) -> list[dict[str, Any]]:
    commit = await request.commit()
    if (check := request.optional("check", str)) is not None:
        texts = [request.get(name, "") for name in ("state", "url", "description")]
        await request.tracker.report(commit, request.who, check, *texts)
    return [{"commit": commit, **one._asdict()} for one in request.tracker.checks(commit)]


async def _policy(request: _Request) -> dict[str, Any]:
    settings = request.repository.settings
    if (text := request.optional("text", str)) is not None:
        expected = request.optional("expected", str)
        settings = await request.forge.set_policy(settings.name, request.who, text, expected)
    policy = {name: value for name, value in asdict(settings).items() if name in policy_file.FIELDS}
    return {"text": policy_file.render(settings), "policy": policy}


async def _reflog(request: _Request) -> None:
    ref, limit = request.get("ref", b""), max(1, min(request.get("limit", 50), reflog.CHANGES_KEPT))
    for entry in await reflog.read(request.repository, [ref, HEADS + ref, TAGS + ref] if ref else [], limit):
        found = entry._asdict()
        values = [None if value is None else printable_ref(value) for value in found.pop("change")]
        await request.call.item(found | dict(zip(("ref", "old", "new"), values, strict=True)))


_Method = Callable[[_Request], Awaitable[Any]]
_METHODS: Final[Mapping[str, _Method]] = {
    "list": _list, "show": _show, "open": _open, "edit": _edit, "comment": _comment,
    "label": partial(_triage, True), "assign": partial(_triage, False),
    "review": _review, "merge": _merge, "diff": _diff, "open_patch": _open_patch,
    "threads": _threads, "open_thread": _open_thread, "reply": _reply, "thread_state": _thread_state,
    "checks": _checks, "policy": _policy, "reflog": _reflog,
}  # fmt: skip


def tracker_commands(service: ForgeService) -> Mapping[str, Command]:
    async def handle(method: _Method, call: Call) -> Any:
        await service.forge.store.barrier()
        return await method(_Request(service, call))

    async def waiting(call: Call) -> None:
        await service.forge.store.barrier()
        who = _who(service, call)
        found = await service.forge.waiting.of(who, lambda repository: repository.settings.may_read(who))
        for reason, some in found.items():
            for one in some:
                await call.item({"reason": reason, **one._asdict()})

    commands = {f"tracker.{name}": Command(partial(handle, method)) for name, method in _METHODS.items()}
    return commands | {"tracker.waiting": Command(waiting)}
