"""The answers that a client keeps until a notice comes, and the rules for using them without a call.

A *confirmation* says that the member has sent the notices of all changes before some time. An answer that no
notice has superseded was true then, and may be used until that time is a second ago. Every client does so for
names and attributes. The export decides about the rest. All of it is in memory.

Without `--cached-reads`, a LOOKUP is answered from the cache only if the kernel could have had the name
itself, so that the open which follows has it checked. That excludes absent names, symbolic links and repeated
walks. Below a writable path it also excludes the last name of mkdir(2), O_EXCL and their like, whose EEXIST
must be current; only `/proc/PID` tells them apart. A name is called absent without a call only if a CREATE
with O_EXCL follows (`RemoteTree._leaves_to_create`).
"""

import math
import stat
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import ENVIRONMENT, FILES, SECRETS, SNAPSHOTS, Export
from aspenfs.features.client_mounts.core.protocol import DESCRIPTION_AT, PATH_ID_BYTES, WireUser
from aspenfs.features.client_mounts.tree.inodes import Listing, RemoteInode
from aspenfs.limits import KIB, MIB
from aspenfs.lru import Lru
from aspenfs.vfs.kernel.coherence import SHARED_TIMEOUT_S
from aspenfs.vfs.tree import Attr

SECRET_S: Final = 10.0  # after this time a secret in use is fetched again, which the audit trail records
KEPT_BYTES_MAX: Final = 64 * MIB
# An answer counts this much besides its content, so fewer inodes are kept than a member records.
_ANSWER_BYTES: Final = 4 * KIB
_LISTED_NAME_BYTES: Final = 128
_ENVIRONMENT: Final = ENVIRONMENT.partition(b"/")[2]  # this path is relative to secrets/
_NAMES_MAX: Final = 16_384  # a member records as many inodes


class Question(NamedTuple):
    """A call that reads an inode. `user` is the local caller, if the answer depends on that."""

    call: str
    name: bytes = b""
    user: WireUser | None = None


GETATTR: Final = Question("getattr")


class Content(NamedTuple):
    """What an open for reading has found. `data` is None for a large file, and `attr` if it was changing."""

    data: bytes | None
    attr: Attr | None
    origin: int
    direct_io: bool
    at_s: float

    def is_of(self, attr: Attr | None) -> bool:
        """Whether this content was read with these attributes, apart from the access time."""
        return bool(attr and self.attr and attr._replace(atime_ns=self.attr.atime_ns) == self.attr)


@dataclass(slots=True, eq=False)
class Answer:
    """`stamp` is the inode's from before the call. A void answer only records that the question was asked.
    `child` is the last inode that a name or a symbolic link has led to; `is_followed` is for the latter.
    """

    inode: RemoteInode
    question: Question
    value: Any = None
    stamp: object = None
    is_void: bool = True
    child: RemoteInode | None = None
    size: int = 0
    is_followed: bool = False

    @property
    def is_superseded(self) -> bool:
        return self.stamp != self.inode.stamp


class ClientOutage(Protocol):
    """`client/outage_reads.py` implements it."""

    @property
    def serves_copy(self) -> bool: ...

    def end(self) -> None:
        """Records that a member with a majority was heard."""

    def cached_target(self, link: Answer) -> RemoteInode | None:
        """Returns the inode to which the kept names lead a symbolic link that is not followed yet."""

    async def wait(self, call: Awaitable[object]) -> bool:
        """Waits for `call`. Cancels it, and returns False, when `serves_copy` becomes true."""


class ReadCache:
    """Caches the member's answers by inode and question, and decides when one may replace a call.

    `now_s` is a clock that counts sleep, and `confirmed_s` the last confirmed time on it.
    """

    def __init__(self, export: Export, now_s: Callable[[], float], *, is_strict: bool) -> None:
        self.now_s = now_s
        self._is_strict = is_strict
        self.outage: ClientOutage | None = None
        self.confirmed_s = self._files_confirmed_s = -math.inf
        # This has all answers, the least recently used first. One comes when its question is first kept or
        # inherited, and stays even if it is void. It goes by `drop`, as when the cache exceeds
        # `KEPT_BYTES_MAX`.
        self.answers = OrderedDict[Answer, None]()
        # Maps an inode and a question to each of `answers`.
        self._by_inode: dict[RemoteInode, dict[Question, Answer]] = {}
        # Maps those of `answers` that concern fields or environment files to their path, which ends in "/".
        self._derived: dict[Answer, bytes] = {}
        # Maps a directory and a name to the directory's stamp and the inode that a lookup has found. An entry
        # counts while that stamp holds, and goes when a lookup finds the name absent.
        self._names: Lru[tuple[RemoteInode, bytes], tuple[object, RemoteInode]] = Lru(_NAMES_MAX)
        self.size = 0
        self.connected(export)

    # --- what the member says ---

    def connected(self, export: Export) -> None:
        paths = [path for path in export.reachable if path.tree != SNAPSHOTS]
        self._read_only_paths = {path.id for path in paths if not path.is_writable}
        # Maps the id of each exported path to that path below its tree.
        self._tops = {path.id: b"/".join(path.names) for path in paths}
        self._allows_stale = export.cached_reads and not self._is_strict
        self._outage_paths = {path.id for path in paths if export.outage_s}
        self.confirm(-math.inf, True)

    def confirm(self, time_s: float, is_all_committed: bool) -> None:
        """Records that the member has sent the notices of all changes before `time_s`.

        Without `is_all_committed`, a member with `nowsync` may have changes in files/ that have no notice
        yet.
        """
        self.confirmed_s = time_s
        if is_all_committed:
            self._files_confirmed_s = time_s
        if self.outage is not None:
            self.outage.end()

    def withdraw(self, tree: int | None = None) -> None:
        """Drops the kept values of one tree or of all, until a member gives them again."""
        for answer in self.answers:
            if tree in (None, answer.inode.table.tree):
                self._void(answer, None)

    def name_changed(self, directory: RemoteInode, name: bytes) -> None:
        """Voids a directory's listing and its answers about `name`, which this client has changed.

        Unlike superseded answers, void ones are not shown even in an outage.
        """
        for question, answer in self._by_inode.get(directory, {}).items():
            if question.call == "listing" or question.name == name:
                self._void(answer, None)
        if directory.table.tree == SECRETS:
            self._secret_changed(self._path_of(directory, name))

    def content_changed(self, inode: RemoteInode) -> None:
        """Voids the cached content of a file after a write that a program may now expect to read."""
        for question, answer in self._by_inode.get(inode, {}).items():
            if question.call == "open":
                self._void(answer, None)
        if inode.table.tree == SECRETS:
            self._secret_changed(self._path_of(inode))

    def _secret_changed(self, path: bytes) -> None:
        """Drops the files that are derived from a secret: its fields and its environment file."""
        views = path + b".d/", b"%b/%b/" % (_ENVIRONMENT, path)
        for answer, derived_path in self._derived.items():
            if derived_path.startswith(views):
                self._void(answer, None)

    def _path_of(self, secret: RemoteInode, name: bytes = b"") -> bytes:
        """Returns the path below secrets/ of an inode, or of a name in it."""
        path = self._tops.get(secret.ticket, secret.ticket[DESCRIPTION_AT:])
        return path + b"/" + name if name else path

    # --- the rules ---

    def is_read_only(self, inode: RemoteInode) -> bool:
        return inode.ticket[:PATH_ID_BYTES] in self._read_only_paths

    def may_be_stale(self, inode: RemoteInode) -> bool:
        """Whether `cached_reads` applies to an inode."""
        return self._allows_stale and self.is_read_only(inode)

    def keeps(self, inode: RemoteInode) -> bool:
        """Whether the export lets this cache keep more of an inode than its names and attributes."""
        return inode.ticket[:PATH_ID_BYTES] in self._outage_paths or self.may_be_stale(inode)

    def needs(self, inode: RemoteInode) -> bool:
        """Whether an inode must stay for an outage, even after the kernel has forgotten it."""
        return bool(self._outage_paths) and (attr := self.last(inode, GETATTR)) is not None and attr.nlink > 0

    @property
    def serves_copy(self) -> bool:
        return self.outage is not None and self.outage.serves_copy

    def left_s(self, inode: RemoteInode) -> float:
        """Returns for how long the last confirmation covers an inode."""
        tree = inode.table.tree
        if self._is_strict or tree == SNAPSHOTS or not inode.number:
            return 0.0
        is_exact = tree == FILES and not self.may_be_stale(inode)
        time_s = self._files_confirmed_s if is_exact else self.confirmed_s
        return max(0.0, time_s + SHARED_TIMEOUT_S - self.now_s())

    def is_valid(self, answer: Answer) -> bool:
        """Whether an answer still holds, as far as the notices show.

        Any change of a secret supersedes the answers about all secrets. So the content of one counts as valid
        while its attributes are the same. The public files of a CA are excepted, since they have no time of
        their own.
        """
        inode = answer.inode
        value = answer.value
        if isinstance(value, Content) and inode.table.tree == SECRETS:
            is_public = inode.attr is not None and inode.attr.mode & stat.S_IROTH
            return value.is_of(inode.attr) and not (is_public and answer.is_superseded)
        return not (answer.is_void or answer.is_superseded)

    def _is_current(self, answer: Answer) -> bool:
        """Whether `cached_reads` lets an answer be used without a call."""
        inode = answer.inode
        value = answer.value
        if isinstance(value, Content):
            is_due = inode.table.tree == SECRETS and self.now_s() - value.at_s > SECRET_S
            if is_due or value.data is None:
                return False
        return self.may_be_stale(inode) and self.left_s(inode) > 0 and self.is_valid(answer)

    def _outlasts(self, answer: Answer) -> bool:
        """Whether an outage may show an answer, even a superseded one."""
        if isinstance(answer.value, Content):
            return answer.value.is_of(self.last(answer.inode, GETATTR))
        return self.needs(answer.value) if isinstance(answer.value, RemoteInode) else not answer.is_void

    # --- reading ---

    def find(self, inode: RemoteInode, question: Question) -> Answer | None:
        if (answer := self._by_inode.get(inode, {}).get(question)) is not None:
            self.answers.move_to_end(answer)
        return answer

    def last(self, inode: RemoteInode, question: Question) -> Any:
        """Returns the last value however old it is, or None."""
        answer = self._by_inode.get(inode, {}).get(question)
        return answer and answer.value

    def usable(self, inode: RemoteInode, question: Question) -> Answer | None:
        """Returns the answer that `read` would use at once."""
        answer = self.find(inode, question)
        allows = self._outlasts if self.serves_copy else self._is_current
        return answer if answer is not None and allows(answer) else None

    def child(self, directory: RemoteInode, name: bytes) -> RemoteInode | None:
        """Returns the inode of a name, if the last confirmation covers that."""
        stamp, child = self._names.get((directory, name)) or (None, None)
        if child is None or stamp != directory.stamp or not self.left_s(directory):
            return None
        if self.answers:  # they are in use
            self.find(directory, Question("lookup", name))
            self.find(directory, GETATTR)
            self.find(child, GETATTR)
        return child

    async def read(
        self, inode: RemoteInode, question: Question, fetch: Callable[[], Awaitable[Any]], *, is_due: bool
    ) -> Any:
        """Returns the kept value if the rules allow that, or else that of `fetch`. If it `is_due`, only an
        outage saves the call.
        """
        answer = self.find(inode, question)
        fetched = []
        if answer is not None and not is_due and self._is_current(answer):
            return answer.value

        async def call() -> None:
            fetched.append(await self.fetch(inode, question, fetch))

        while answer is not None and self.outage is not None and self._outlasts(answer):
            if self.outage.serves_copy:
                return answer.value
            if await self.outage.wait(call()):
                return fetched[0]
        return await self.fetch(inode, question, fetch)

    async def fetch(self, inode: RemoteInode, question: Question, fetch: Callable[[], Awaitable[Any]]) -> Any:
        """Runs a call and keeps its value. A refusal drops the former one."""
        stamp = inode.stamp
        try:
            value = await fetch()
        except errors.AspenError as error:
            is_refusal = isinstance(error, errors.AccessDenied | errors.NotFound | errors.Stale)
            if is_refusal and (answer := self.find(inode, question)) is not None:
                self._void(answer, stamp)
            raise
        if question != GETATTR:  # `RemoteExport.accept` has kept it, in the order of the frames
            self.keep(inode, question, value, stamp)
        return value

    # --- keeping ---

    def keep(self, inode: RemoteInode, question: Question, value: Any, stamp: object) -> None:
        """Keeps a value, as far as the export allows. That of a lookup is an inode, or None."""
        stamp = stamp if inode.number else None  # a missing directory gets no notices
        if isinstance(value, RemoteInode):
            self._names.keep((inode, question.name), (stamp, value))
        elif question.call == "lookup":
            self._names.drop((inode, question.name))
        if not self.keeps(inode):
            return
        answer = self._answer(inode, question)
        answer.value = value
        answer.stamp = stamp
        answer.is_void = False
        self._weigh(answer)
        if isinstance(value, Content) and value.attr is None:
            self._void(answer, None)
        elif isinstance(value, RemoteInode):
            self.set_child(answer, value)
        while self.size > KEPT_BYTES_MAX:
            self.drop(next(iter(self.answers)))

    def set_child(self, answer: Answer, child: RemoteInode) -> None:
        former, answer.child = answer.child, child
        if former is not None and former is not child and self._outage_paths:
            self._inherit(former, child)

    def _inherit(self, former: RemoteInode, inode: RemoteInode) -> None:
        """Copies the questions about `former` to the inode that has taken its name, as in a deploy.

        The new answers are void, so `outage_reads.py` fetches them before the next outage.
        """
        is_gone = not self.needs(former)
        for question, old in list(self._by_inode.get(former, {}).items()):
            new = self._answer(inode, question)
            new.child = new.child or old.child
            if new.child is None and self.outage is not None:
                new.child = self.outage.cached_target(old)
            if is_gone:
                self.drop(old)

    def _answer(self, inode: RemoteInode, question: Question) -> Answer:
        """Returns the answer to a question. If there is none, it adds a void one."""
        answers = self._by_inode.setdefault(inode, {})
        if (answer := answers.get(question)) is None:
            answer = answers[question] = Answer(inode, question)
            self.answers[answer] = None
            if inode.table.tree == SECRETS and question != GETATTR:
                path = self._path_of(inode, question.name) + b"/"
                if b".d/" in path or path.startswith(_ENVIRONMENT):
                    self._derived[answer] = path
            self._weigh(answer)
        return answer

    def _void(self, answer: Answer, stamp: object) -> None:
        answer.value = None
        answer.stamp = stamp
        answer.is_void = True
        self._weigh(answer)

    def _weigh(self, answer: Answer) -> None:
        """Updates the size of an answer, and that of the cache, after its value has changed."""
        value = answer.value.data if isinstance(answer.value, Content) else answer.value
        size = _ANSWER_BYTES + (len(value) if isinstance(value, bytes) else 0)
        if isinstance(value, Listing):
            size += _LISTED_NAME_BYTES * len(value.names)
        self.size = self.size + size - answer.size
        answer.size = size

    def drop(self, answer: Answer) -> None:
        if answer in self.answers:
            self._void(answer, None)
            self.size -= answer.size
            self._derived.pop(answer, None)
            del self.answers[answer], self._by_inode[answer.inode][answer.question]
            if not self._by_inode[answer.inode]:
                del self._by_inode[answer.inode]
