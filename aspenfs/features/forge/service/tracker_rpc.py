"""The methods for issues, patches, reviews, checks, the policy and the reflog.

Every method but `waiting` takes `name`, the repository. Long results are streamed as items.

On the control socket all take `user`, the account to act as. That is safe because the socket admits only root
and the owner of the state directory, who could write any row anyway. `METHODS` are also open to everybody
else, on the users' socket and over HTTP, with the rights and bounds of the pages.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.control.command import Call, Command, when_given
from aspenfs.features.access.core.request import JSON
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.git_runner import GitRunner
from aspenfs.features.forge.core.history import GitHistory
from aspenfs.features.forge.core.names import HEADS, TAGS, printable_ref
from aspenfs.features.forge.core.policy import GIT
from aspenfs.features.forge.core.ports import Principal, RefChange
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.refs.undo import undo_change
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.issue_store import PAGE_ITEMS_MAX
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
from aspenfs.features.forge.core.tracker.progress import tally_of
from aspenfs.features.forge.core.tracker.revisions import PatchChanges, parse_position
from aspenfs.features.forge.core.tracker.stacks import stack_warnings
from aspenfs.features.forge.core.tracker.tracker import LABELS_MAX, Tracker
from aspenfs.features.forge.core.validation import check_choice
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.service.git.git_process import ConcurrencyLimit
from aspenfs.features.forge.service.requester import Requester, known_fields
from aspenfs.features.forge.service.rpc import describe_roles
from aspenfs.formats.text import json_bytes
from aspenfs.host.accounts import getpwnam
from aspenfs.limits import CONTROL_PAGE_BYTES

ItemSink = Callable[[Any], Awaitable[None]]

# These bound the requests of everybody but root and the daemon's user.
FIELD_CHARS_MAX: Final = 2_000  # of a text other than `_LONG_FIELDS`, which the tracker bounds
NAMES_MAX: Final = 2 * LABELS_MAX  # in a list
ANSWER_S: Final = 600  # to make an answer, which may need a copy of the repository, and to read it
ANSWERS_MAX: Final = 8  # of one person at once: half of what the host allows
_LONG_FIELDS: Final = ("body", "text", "message")


class _Request:
    """One call. `is_privileged` marks one on the control socket.

    A method gets the repository only if the caller may read it, and a principal only from `author`.
    """

    def __init__(self, requester: Requester, params: JSON, sink: ItemSink, *, is_privileged: bool) -> None:
        self.requester = requester
        self.params = params
        self.is_privileged = is_privileged
        self.forge = requester.service.forge
        self.send_item = sink
        host = requester.service.host
        self._git: GitRunner = host.git if is_privileged else host.page_git

    @cached_property
    def repository(self) -> Repository:
        """The git repository that the request names. Raises NotSupported for one of another kind."""
        self.of_any_kind.settings.check_kind(GIT)
        return self.of_any_kind

    @cached_property
    def of_any_kind(self) -> Repository:
        """The repository that the request names, which may also be one of Pijul."""
        if not self.is_privileged:
            return self.requester.find(self.get("name", ""))
        repository = self.forge.find(self.get("name", ""))
        if not self.requester.may_read(repository):
            raise errors.NotPermitted(
                f"{repository.settings.name}: {self.requester.who.name} is not a reader"
            )
        return repository

    @property
    def author(self) -> Principal:
        return self.requester.author(self.of_any_kind)

    @property
    def tracker(self) -> Tracker:
        return self.forge.tracker(self.repository)

    @property
    def changes(self) -> PatchChanges:
        return PatchChanges(self.repository, self._git)

    def optional[T](self, name: str, kind: type[T]) -> T | None:
        value = self.params.get(name)
        if value is not None and type(value) is not kind:
            raise errors.InvalidArgument(f"{name} must be {kind.__name__}, not {type(value).__name__}")
        return value

    def get[T](self, name: str, default: T) -> T:
        """Returns a parameter, which must have the type of `default`, or `default` if it is missing."""
        value = self.optional(name, type(default))
        return default if value is None else value

    def names(self, name: str) -> list[str]:
        values: list[object] = self.get(name, [])
        return [str(value) for value in values]

    def user(self, name: str) -> str:
        """Returns the name of a user as it is recorded. As in gh, @me is the caller."""
        return self.requester.who.name if name == "@me" else name

    def users(self, name: str) -> list[str]:
        return [self.user(value) for value in self.names(name)]

    def item(self) -> TrackerItem:
        return self.tracker.item(self.get("number", 0), self.optional("kind", str))

    def revision(self, name: str = "revision") -> PatchRevision:
        return self.changes.shown_revision(
            self.tracker.item(self.get("number", 0), PATCH), self.optional(name, int)
        )

    async def commit(self) -> str:
        history = GitHistory(self.repository, self._git)
        return (await history.resolve(self.get("commit", "").encode())).id.decode()

    async def send(self, values: Iterable[Any]) -> None:
        for value in values:
            await self.send_item(value)


def _who(service: ForgeService, call: Call) -> Principal:
    """Returns whom a call on the control socket acts as: its parameter `user`, or else the caller."""
    user = call.params.get("user")
    if user is not None and not isinstance(user, str):
        raise errors.InvalidArgument(f"user must be a string, not {type(user).__name__}")
    return service.people.who(_uid(user) if user else call.uid)


def _uid(user: str) -> int:
    # A uid has 32 bits, and the highest value stands for no user.
    if user.isdecimal() and len(user) <= 10 and int(user) < 2**32 - 1:
        return int(user)
    try:
        return getpwnam(user).pw_uid
    except KeyError, ValueError:
        raise errors.NotFound(f"this host has no user {user!r}: give a name or a uid") from None


def _summary(item: TrackerItem) -> dict[str, Any]:
    names = ["number", "kind", "title", "state", "author", "labels", "assignees", "comment_count"]
    names += ["branch", "topic", "source", "head", "merged_as"] if item.kind == PATCH else []
    summary = {name: getattr(item, name) for name in (*names, "created_ns", "updated_ns")}
    if item.kind == PATCH:
        summary |= {"draft": item.is_draft, "requested_reviewers": item.requested_reviewers}
    return summary


async def _listed(tracker: Tracker, item: TrackerItem) -> dict[str, Any]:
    summary = _summary(item)
    if item.kind == PATCH:
        summary["progress"] = (await tracker.progress(item))._asdict()
    return summary


async def _details(request: _Request) -> dict[str, Any]:
    tracker = request.tracker
    item = request.item()
    details = _summary(item) | {"body": tracker.body(item.number)}
    if item.kind == PATCH:
        item = await tracker.checked_against_target(item)
        tally = tally_of(request.repository, item)
        counting = tally.counting
        rebases = item.rebases
        details["revisions"] = [
            revision._asdict() | {"rebase": revision.number in rebases} for revision in item.revisions
        ]
        standing = item.standing_reviews
        details["reviews"] = [
            {name: getattr(review, name) for name in ("author", "verdict", "commit", "created_ns")}
            | {"counts": review in counting, "outdated": review not in standing, "note": tally.note(review)}
            for review in item.reviews
        ]
        details["checks"] = [check._asdict() for check in tracker.checks(item.head)]
        details["open_threads"] = sum(thread.state == OPEN for thread in tracker.threads(item.number))
        details["obstacles"] = await tracker.status(item)
    return details


async def _list(request: _Request) -> None:
    kind = check_choice("kind", request.get("kind", ""), KINDS)
    filters = {name: request.get(name, "") for name in ("label", "assignee", "author", "search")}
    filters |= {name: request.user(filters[name]) for name in ("assignee", "author")}
    state = request.optional("state", str)
    before = request.get("before", 0)
    remaining = request.get("limit", 50)
    if remaining > PAGE_ITEMS_MAX and not request.is_privileged:
        raise errors.InvalidArgument(f"limit: must be at most {PAGE_ITEMS_MAX}; `before` gives the next page")
    while remaining > 0 and (
        page := await request.tracker.items(kind, state, before=before, limit=remaining, **filters)
    ):
        await request.send([await _listed(request.tracker, item) for item in page])
        before = page[-1].number
        remaining -= len(page)


async def _show(request: _Request) -> dict[str, Any]:
    details = await _details(request)
    await request.send(
        {"type": "comment" if isinstance(entry, ItemComment) else "event", **entry._asdict()}
        for entry in request.tracker.timeline(details["number"])
    )
    return details


async def _open(request: _Request) -> dict[str, Any]:
    title = request.get("title", "")
    body = request.get("body", "")
    labels = request.names("labels")
    assignees = request.users("assignees")
    item = await request.tracker.open_issue(request.author, title, body, labels, assignees)
    return _summary(item)


async def _open_patch(request: _Request) -> dict[str, Any]:
    branches = request.get("source", ""), request.get("target", "")
    texts = request.optional("title", str), request.optional("body", str)
    draft = request.get("draft", False)
    return _summary(await request.tracker.open_patch(request.author, *branches, *texts, draft=draft))


async def _edit(request: _Request) -> dict[str, Any]:
    fields = {name: request.optional(name, str) for name in ("title", "body", "state", "target")}
    expected = request.optional("expected", dict)
    draft = request.optional("draft", bool)
    return _summary(
        await request.tracker.edit(
            request.item().number, request.author, expected=expected, draft=draft, **fields
        )
    )


async def _triage(change: Callable[..., Awaitable[TrackerItem]], request: _Request) -> dict[str, Any]:
    """Calls the tracker's method `change` with the names to add and to remove, such as labels."""
    read = request.names if change is Tracker.label else request.users
    names = read("add"), read("remove")
    return _summary(await change(request.tracker, request.item().number, request.author, *names))


async def _comment(request: _Request) -> dict[str, Any]:
    number = request.item().number
    text = request.get("text", "")
    edited_number = request.optional("replace", int)
    if edited_number is None:
        return (await request.tracker.add_comment(number, request.author, text))._asdict()
    return (await request.tracker.edit_comment(number, edited_number, request.author, text))._asdict()


def _position(position: LinePosition) -> dict[str, Any]:
    return {**json_bytes("path", position.path), "side": position.side, "line": position.line}


def _thread(thread: ReviewThread) -> dict[str, Any]:
    anchor = thread.anchor
    names = ("number", "state", "resolved_by", "author", "created_ns")
    origin = {"revision": anchor.revision, "commit": anchor.commit, "context": anchor.context}
    return {name: getattr(thread, name) for name in names} | {"origin": _position(anchor.position) | origin}


async def _threads(request: _Request) -> None:
    """Sends each thread, followed by its comments."""
    revision = request.revision()
    number = request.item().number
    state = request.optional("state", str)
    threads = [thread for thread in request.tracker.threads(number) if state in (None, thread.state)]
    comments = request.tracker.thread_comments(number)
    positions = await request.changes.positions_in_diff(threads, revision)
    for thread in threads:
        position = positions[thread.number]
        await request.send_item(_thread(thread) | {"position": position and _position(position)})
        await request.send(comment._asdict() for comment in comments[thread.number])


async def _open_thread(request: _Request) -> dict[str, Any]:
    who = request.author  # before git runs
    anchor = await request.changes.anchor_in_diff(
        request.revision(), parse_position(request.get("position", ""))
    )
    number = request.item().number
    text = request.get("text", "")
    return (await request.tracker.open_thread(number, who, anchor, text))._asdict()


async def _reply(request: _Request) -> dict[str, Any]:
    number = request.item().number
    text = request.get("text", "")
    thread = request.get("thread", 0)
    return (await request.tracker.add_comment(number, request.author, text, thread))._asdict()


async def _thread_state(request: _Request) -> dict[str, Any]:
    number = request.item().number
    thread = request.get("thread", 0)
    state = request.get("state", "")
    text = request.get("text", "")
    return _thread(await request.tracker.set_thread_state(number, thread, request.author, state, text))


async def _review(request: _Request) -> dict[str, Any]:
    verdict = request.get("verdict", "")
    head = request.optional("head", str)
    text = request.get("text", "")
    target = request.optional("target", str)
    await request.tracker.review(request.item().number, request.author, verdict, head, text, target=target)
    return await _details(request)


async def _dismiss(request: _Request) -> dict[str, Any]:
    await request.tracker.dismiss(request.item().number, request.author, request.get("reviewer", ""))
    return await _details(request)


async def _merge(request: _Request) -> dict[str, Any]:
    merged = await request.tracker.merge(
        request.item().number,
        request.author,
        head=request.optional("head", str),
        method=request.get("how", MERGE),
        message=request.get("message", ""),
        target=request.optional("target", str),
        delete_branch=request.get("delete_branch", False),
    )
    warnings = stack_warnings(request.tracker, merged)
    return _summary(merged) | ({"warnings": warnings} if warnings else {})


async def _revert(request: _Request) -> dict[str, Any]:
    return _summary(await request.tracker.revert(request.item().number, request.author))


async def _diff(request: _Request) -> dict[str, bool]:
    since = None if request.optional("since", int) is None else request.revision("since")
    output = await request.changes.diff(request.revision(), since)
    starts = range(0, len(output.stdout), CONTROL_PAGE_BYTES)
    await request.send(output.stdout[at : at + CONTROL_PAGE_BYTES] for at in starts)
    return {"cut": output.cut}


async def _checks(request: _Request) -> list[dict[str, Any]]:
    """Returns the checks of a commit. With the parameter `check`, it first records a result for that one."""
    commit = await request.commit()
    if (check := request.optional("check", str)) is not None:
        texts = [request.get(name, "") for name in ("state", "url", "description")]
        await request.tracker.report(commit, request.author, check, *texts)
    return [{"commit": commit, **reported._asdict()} for reported in request.tracker.checks(commit)]


async def _policy(request: _Request) -> dict[str, Any]:
    """Returns a repository's policy. With the parameter `text`, it first stores that as the policy."""
    settings = request.of_any_kind.settings
    remarks = {}
    if (text := request.optional("text", str)) is not None:
        expected = request.optional("expected", str)
        settings = await request.forge.set_policy(settings.name, request.author, text, expected)
        remarks = await describe_roles(request.requester.service, settings)
    return policy_file.described(settings) | remarks


async def _reflog(request: _Request) -> None:
    """Sends a reader what `aspen changes` shows: branches and tags, without the accessors of tokens."""
    ref = request.get("ref", b"") if request.is_privileged else request.get("ref", "").encode()
    # The caller may give a full name, or only that of a branch or a tag.
    refs = [ref, HEADS + ref, TAGS + ref] if ref else []
    below = (b"",) if request.is_privileged else (HEADS, TAGS)
    limit = max(1, min(request.get("limit", 50), reflog.CHANGES_KEPT))
    for entry in await reflog.read(request.repository, refs, limit, below=below):
        fields = entry._asdict()
        if not request.is_privileged:
            fields["token"] = ""
        values = [None if value is None else printable_ref(value) for value in fields.pop("change")]
        await request.send_item(fields | dict(zip(("ref", "old", "new"), values, strict=True)))


async def _rollback(request: _Request) -> dict[str, str | None]:
    ref = request.get("ref", "")
    old = request.get("old", "")
    new = request.get("new", "")
    change = RefChange(ref.encode(), old.encode() or None, new.encode() or None)
    commit = await undo_change(request.repository, change, request.author, request.forge.clock.time_ns())
    return {"ref": ref, "commit": commit.decode() if commit else None}


async def _waiting(request: _Request) -> None:
    by_reason = await request.forge.waiting.of(request.requester.who, request.requester.may_read)
    for reason, entries in by_reason.items():
        shown = entries if request.is_privileged else entries[:PAGE_ITEMS_MAX]
        await request.send({"reason": reason, **entry._asdict()} for entry in shown)


_Method = Callable[[_Request], Awaitable[Any]]


class TrackerMethod(NamedTuple):
    """A method that is open to everybody, and the names of its fields with spaces between them.

    One that `has_items` changes nothing, and keeps its answer in memory until the client has read it.
    """

    run: _Method
    fields: str
    has_items: bool = False
    slow: bool = False  # as in `Command`

    async def __call__(self, requester: Requester, given: JSON, sink: ItemSink) -> Any:
        """Runs the method as `requester`. Raises Overloaded if too many answers are unread."""
        if given.get("user") is not None:
            raise errors.NotPermitted("only root and the daemon's user may act as another user: omit --as")
        params = known_fields(given, self.fields)
        for name, value in params.items():
            _check_size(name, value)
        request = _Request(requester, params, sink, is_privileged=False)
        if not self.has_items:
            return await self.run(request)
        host = requester.service.host
        # A person gets a limit at their first request. An answer needs room in it, and in that of the host.
        new_limit = ConcurrencyLimit(ANSWERS_MAX, "of your commands")
        person_limit = host.tracker_shares.setdefault(requester.who.name, new_limit)
        with trio.move_on_after(ANSWER_S):
            async with person_limit.take(), host.tracker_answers.take():
                return await self.run(request)
        raise errors.Overloaded(f"timed out sending the response after {ANSWER_S} s")


def _check_size(name: str, value: object) -> None:
    """Refuses a field of an unprivileged request that is too long, or a list of anything but texts."""
    if isinstance(value, str) and len(value) > FIELD_CHARS_MAX and name not in _LONG_FIELDS:
        raise errors.TooLarge(f"{name}: cannot be longer than {FIELD_CHARS_MAX} characters")
    if isinstance(value, list):
        has_other_types = any(type(element) is not str for element in value)
        if len(value) > NAMES_MAX or has_other_types:
            raise errors.InvalidArgument(f"{name}: must be a list of at most {NAMES_MAX} names")


_ITEM: Final = "name kind number"
METHODS: Final[Mapping[str, TrackerMethod]] = {
    "tracker.list": TrackerMethod(
        _list, "name kind state label assignee author search before limit", has_items=True, slow=True
    ),
    "tracker.show": TrackerMethod(_show, _ITEM, has_items=True, slow=True),
    "tracker.diff": TrackerMethod(_diff, f"{_ITEM} revision since", has_items=True, slow=True),
    "tracker.threads": TrackerMethod(_threads, f"{_ITEM} revision state", has_items=True, slow=True),
    "tracker.waiting": TrackerMethod(_waiting, "", has_items=True, slow=True),
    "tracker.reflog": TrackerMethod(_reflog, "name kind ref limit", has_items=True, slow=True),
    "tracker.open": TrackerMethod(_open, "name kind title body labels assignees"),
    "tracker.open_patch": TrackerMethod(_open_patch, "name kind source target title body draft", slow=True),
    "tracker.edit": TrackerMethod(_edit, f"{_ITEM} title body state target draft expected"),
    "tracker.comment": TrackerMethod(_comment, f"{_ITEM} text replace"),
    "tracker.label": TrackerMethod(partial(_triage, Tracker.label), f"{_ITEM} add remove"),
    "tracker.assign": TrackerMethod(partial(_triage, Tracker.assign), f"{_ITEM} add remove"),
    "tracker.review": TrackerMethod(_review, f"{_ITEM} verdict head text target", slow=True),
    "tracker.request_review": TrackerMethod(partial(_triage, Tracker.request_review), f"{_ITEM} add remove"),
    "tracker.dismiss": TrackerMethod(_dismiss, f"{_ITEM} reviewer", slow=True),
    "tracker.merge": TrackerMethod(_merge, f"{_ITEM} how head message target delete_branch", slow=True),
    "tracker.revert": TrackerMethod(_revert, _ITEM, slow=True),
    "tracker.rollback": TrackerMethod(_rollback, "name kind ref old new", slow=True),
    "tracker.open_thread": TrackerMethod(_open_thread, f"{_ITEM} position revision text", slow=True),
    "tracker.reply": TrackerMethod(_reply, f"{_ITEM} thread text"),
    "tracker.thread_state": TrackerMethod(_thread_state, f"{_ITEM} thread state text"),
}


def tracker_commands(service: ForgeService) -> Mapping[str, Command]:
    async def privileged(method: _Method, call: Call) -> Any:
        await service.forge.store.barrier()
        requester = Requester.local(service, call, _who(service, call), is_for_users=False)
        return await method(_Request(requester, call.params, call.item, is_privileged=True))

    async def for_users(method: TrackerMethod, call: Call) -> Any:
        await service.forge.store.barrier()
        who = service.people.who(call.uid, call.gid)
        return await method(Requester.local(service, call, who, is_for_users=True), call.params, call.item)

    for_everybody = {
        name: Command(partial(privileged, method.run), for_users=partial(for_users, method), slow=method.slow)
        for name, method in METHODS.items()
    }
    return {
        "tracker.checks": Command(partial(privileged, _checks)),
        "tracker.policy": Command(partial(privileged, _policy), audited=when_given("text")),
        **for_everybody,
    }
