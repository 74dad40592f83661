"""A hook as its TOML file declares it: which events, which handler, how often (docs/events/hooks.md).

A declaration is replicated in clear, so it names keys and tickets by the path of a secret.
"""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final
from urllib.parse import urlsplit

from aspenfs import errors
from aspenfs.events.hooks.toml_table import Table
from aspenfs.events.stream.envelope import GAP, Event
from aspenfs.events.stream.selection import Selection
from aspenfs.events.topics import model
from aspenfs.limits import KIB

FILE_BYTES_MAX: Final = 16 * KIB
ATTEMPTS_MAX: Final = 1_000_000
TIMEOUT_HOURS_MAX: Final = 24
DELAY_HOURS_MAX: Final = 1  # also of Retry-After: later events wait meanwhile
SHELL: Final = ("/bin/sh", "-c")
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
_SECRET: Final = re.compile(r"[\w.@-]+(/[\w.@-]+)+")
_AREAS: Final = ("kv/", "files/", "secrets/", "forge/", "cluster/", "leases/")
_FIELD_DEPTH_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class Exec:
    command: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Webhook:
    host: str
    port: int
    target: str  # path and query
    secret: str

    @property
    def authority(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == 443 else f"{host}:{self.port}"


@dataclass(frozen=True, slots=True)
class Topic:
    name: str


@dataclass(frozen=True, slots=True)
class Forward:
    secret: str


Handler = Exec | Webhook | Topic | Forward


@dataclass(frozen=True, slots=True)
class Retry:
    attempts: int = 10
    delay_s: float = 1.0
    delay_s_max: float = 300.0

    def pause_s(self, failures: int, asked_s: float = 0.0) -> float:
        """The pause after that many failures of one event; at least what the receiver asked for."""
        doubled = min(self.delay_s * 2.0 ** min(failures - 1, 32), max(self.delay_s_max, self.delay_s))
        return max(doubled, min(asked_s, DELAY_HOURS_MAX * 3600))


@dataclass(frozen=True, slots=True)
class Hook:
    selection: Selection
    where: Mapping[str, tuple[str, ...]]  # by field, with dots: patterns of which one must fit
    handler: Handler
    timeout_s: float
    retry: Retry

    @property
    def kind(self) -> str:
        return type(self.handler).__name__.lower()

    def wants(self, event: Event) -> bool:
        """Every hook gets a gap, because the lost events might have matched."""
        if event.type == GAP:
            return True
        if not self.selection.matches(event):
            return False
        fields = {"type": event.type, "subject": (event.subject, *event.also), "data": event.data}
        is_sealed = event.type.startswith("secrets.") and event.data.get("mount") is None
        unknown = ("subject", "data.mount") if is_sealed else ()  # they might match on an unsealed node
        return all(field in unknown or _fits(fields, field, self.where[field]) for field in self.where)


def check_name(name: object) -> str:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise errors.InvalidArgument(
            f"{name!r:.80}: a name has 1 to 63 letters, digits and _ . -, and begins with a letter or digit"
        )
    return name


def parse(text: str) -> Hook:
    """InvalidArgument names the field. TooLarge."""
    if len(text.encode()) > FILE_BYTES_MAX:
        raise errors.TooLarge(f"the file of a hook has {FILE_BYTES_MAX} bytes at most")
    table = Table.parse(text).only("events", "prefix", "timeout", "where", "retry", *_HANDLERS)
    kinds = [kind for kind in _HANDLERS if kind in table.values]
    if len(kinds) != 1:
        raise errors.InvalidArgument("a hook has exactly one handler: exec, webhook, topic or forward")
    retry, usual = table.table("retry").only("attempts", "delay", "max_delay"), Retry()
    return Hook(
        _selection(table),
        dict(_filters(table.table("where"), "")),
        _HANDLERS[kinds[0]](table.table(kinds[0])),
        table.seconds("timeout", 30.0, TIMEOUT_HOURS_MAX),
        Retry(
            retry.count("attempts", usual.attempts, ATTEMPTS_MAX),
            retry.seconds("delay", usual.delay_s, DELAY_HOURS_MAX),
            retry.seconds("max_delay", usual.delay_s_max, DELAY_HOURS_MAX),
        ),
    )


# --- which events ---


def _selection(table: Table) -> Selection:
    patterns, prefix = table.texts("events"), table.text("prefix")
    if not patterns:
        raise table.refusal("events", 'is missing; for example events = ["kv.*"]')
    if not any(prefix.startswith(area) or area.startswith(prefix) for area in _AREAS):
        raise table.refusal("prefix", f"is a path below the mount, and begins with one of {' '.join(_AREAS)}")
    return Selection(types=patterns, prefix=prefix)


def _filters(table: Table, above: str) -> Iterator[tuple[str, tuple[str, ...]]]:
    for name, value in table.values.items():
        field = above + name
        if isinstance(value, dict) and field.count(".") < _FIELD_DEPTH_MAX:
            yield from _filters(table.table(name), f"{field}.")
            continue
        if field not in ("subject", "type") and not field.startswith("data."):
            raise table.refusal(name, "a filter is on subject, type or data.FIELD")
        values = value if isinstance(value, list) else [value]
        if not values or not all(isinstance(one, str | int) for one in values):
            raise table.refusal(name, "must be a pattern, a whole number, true, false, or a list of those")
        yield field, tuple(map(_spelled, values))


def _fits(value: object, field: str, patterns: tuple[str, ...]) -> bool:
    if isinstance(value, list | tuple):
        return any(_fits(item, field, patterns) for item in value)
    if not field:
        return any(fnmatchcase(_spelled(value), pattern) for pattern in patterns)
    name, _, below = field.partition(".")
    return isinstance(value, Mapping) and name in value and _fits(value[name], below, patterns)


def _spelled(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


# --- handlers ---


def _exec(table: Table) -> Handler:
    command, script = table.only("command", "shell").texts("command"), table.text("shell")
    if bool(command) == bool(script):
        raise errors.InvalidArgument("exec: give either command or shell")
    if command and not (command[0].startswith("/") and command[0].isprintable()):
        raise table.refusal("command", "must begin with the absolute path of a program")
    return Exec(command or (*SHELL, script))


def _webhook(table: Table) -> Handler:
    url = table.only("url", "secret").text("url", required=True)
    try:
        parts = urlsplit(url)
        host, port = parts.hostname or "", parts.port or 443
        host.encode("idna")  # as the resolver does, which refuses empty and long labels
    except ValueError as error:
        raise table.refusal("url", str(error)) from None
    if not re.fullmatch(r"https://[!-~]+", url) or not re.fullmatch(r"[a-z0-9_.:-]+", host):
        raise table.refusal("url", "must be https://HOST/PATH, in ASCII and without spaces")
    if "@" in parts.netloc:
        raise table.refusal("url", "must contain no user or password, because it is stored in clear")
    return Webhook(host, port, (parts.path or "/") + (parts.query and f"?{parts.query}"), _secret(table))


def _topic(table: Table) -> Handler:
    name = table.only("name").text("name", required=True)
    model.check_name("topic", name)
    return Topic(name)


def _forward(table: Table) -> Handler:
    return Forward(_secret(table.only("secret")))


def _secret(table: Table) -> str:
    path = table.text("secret")
    if not _SECRET.fullmatch(path) or path.startswith("whsec_"):
        raise table.refusal(
            "secret", "must be the path of a secret, such as secret/hooks/ci, never its value"
        )
    return path


_HANDLERS: Final = {"exec": _exec, "webhook": _webhook, "topic": _topic, "forward": _forward}
