"""Parses the TOML file that declares a hook: its events, handler and retry policy (docs/reference/events.md).

A declaration is replicated in clear, so it names keys, tokens and tickets by the path of a secret.
"""

import dataclasses
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final

from aspenfs import errors
from aspenfs.features.events.core.envelope import GAP, StreamEvent
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.hooks.core.chat_line import ChatLine
from aspenfs.features.hooks.core.toml_table import TomlTable
from aspenfs.features.topics import api as topics
from aspenfs.formats.unfinished_text import is_above_tables, settled_toml
from aspenfs.limits import KIB
from aspenfs.outgoing.url import Url, is_proxy, parse_url
from aspenfs.stored.rollback import is_scratch

FILE_BYTES_MAX: Final = 16 * KIB
ATTEMPTS_MAX: Final = 1_000_000
TIMEOUT_HOURS_MAX: Final = 24
DELAY_HOURS_MAX: Final = 24
KEYS_MAX: Final = 4  # that sign a webhook
HEADERS_MAX: Final = 16  # that a webhook adds
DEAD_ON: Final = (400, 410, 413, 415, 422)  # the event itself is refused
SHELL: Final = ("/bin/sh", "-c")
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
_SECRET: Final = re.compile(r"[\w.@-]+(/[\w.@-]+)+")
_AREAS: Final = ("kv/", "files/", "secrets/", "forge/", "cluster/", "leases/")
_FIELD_DEPTH_MAX: Final = 8
_HOUR_S: Final = 3600.0  # the longest delay of release 0.2.0
_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,128}")  # RFC 9110 §5.1
_HEADER_VALUE: Final = re.compile(r"[!-~]([\t -~]*[!-~])?")
_OWN_HEADERS: Final = re.compile(
    "host|connection|content-(length|encoding)|transfer-encoding|te|trailer|upgrade|expect|proxy-.*|webhook-.*"
)
_CREDENTIALS: Final = re.compile("auth(?!or$)|cookie|token|secret|passw|credential|api.?key|-key$")


@dataclass(frozen=True, slots=True)
class Exec:
    command: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Webhook:
    """The settings of a webhook handler.

    A `str` in place of a URL is the path of a secret, and so is every field with `secret` in its name.
    """

    url: Url | str
    secrets: tuple[str, ...]  # each key adds a signature
    headers: Mapping[str, str] = dataclasses.field(default_factory=dict)
    secret_headers: Mapping[str, str] = dataclasses.field(default_factory=dict)
    certificate_secret: str = ""
    proxy: Url | str = ""  # "": none
    dead_on: tuple[int, ...] = DEAD_ON  # statuses that make the event a dead letter at once
    pause_on: tuple[int, ...] = ()  # statuses that pause the hook; they win over `dead_on`
    text: ChatLine | None = None  # is sent in place of the event


@dataclass(frozen=True, slots=True)
class Topic:
    name: str


@dataclass(frozen=True, slots=True)
class Forward:
    secret: str


Handler = Exec | Webhook | Topic | Forward


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    attempts: int = 10
    delay_s: float = 1.0
    delay_s_max: float = 300.0
    has_jitter: bool = False
    waits_for_receiver: bool = False  # a receiver that is away uses up no attempts

    def pause_s(self, failures: int, asked_s: float = 0.0, chance: float = 0.0) -> float:
        """Returns the delay after `failures` failed attempts at one event.

        With jitter, `chance` (0 to 1) shortens it by up to half. It is at least the receiver's Retry-After,
        `asked_s`, which is capped at an hour or `delay_s_max`, whichever is longer.
        """
        doubled_s = self.delay_s * 2.0 ** min(failures - 1, 32)
        backoff_s = min(doubled_s, max(self.delay_s_max, self.delay_s))
        if self.has_jitter:
            backoff_s *= 1 - chance / 2
        retry_after_s = min(asked_s, max(_HOUR_S, self.delay_s_max))
        return max(backoff_s, retry_after_s)


@dataclass(frozen=True, slots=True)
class HookDeclaration:
    selection: EventSelection
    where: Mapping[str, tuple[str, ...]]  # by field, with dots: patterns of which one must fit
    handler: Handler
    timeout_s: float
    retry: RetryPolicy
    editor_files: bool = False  # it gets the events of editors' swap files and backups

    @property
    def kind(self) -> str:
        return type(self.handler).__name__.lower()

    def wants(self, event: StreamEvent) -> bool:
        """Returns whether the event passes the hook's filters."""
        if event.type == GAP:  # the lost events might have passed
            return True
        if not self.selection.matches(event):
            return False
        if not self.editor_files and _is_of_editor_files(event):
            return False
        fields = {"type": event.type, "subject": (event.subject, *event.also), "data": event.data}
        is_sealed = event.type.startswith("secrets.") and event.data.get("mount") is None
        unknown = ("subject", "data.mount") if is_sealed else ()  # they might match on an unsealed node
        return all(
            field in unknown or _field_matches(fields, field, self.where[field]) for field in self.where
        )


def check_name(name: object) -> str:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise errors.InvalidArgument(
            f"{name!r:.80}: a name must have 1 to 63 letters, digits and _ . -, "
            "and begin with a letter or digit"
        )
    return name


def parse(text: str, *, editor_files: bool = False) -> HookDeclaration:
    """Parses a hook's TOML file. Raises InvalidArgument, which names the faulty field, or TooLarge.

    `editor_files` applies if the file lacks that field.
    """
    _check_size(text)
    return _declaration(TomlTable.parse(text), editor_files=editor_files)


def check_start(text: str) -> None:
    """Checks a file that is still being written.

    It raises only the errors that no further text could mend.
    """
    _check_size(text)
    if (lines := settled_toml(text)) is None:
        return
    table = TomlTable.parse(lines)
    if is_above_tables(lines):
        table.values.setdefault("events", ["kv.write"])
    _complete_handler(table)
    _declaration(table, editor_files=False)


def _complete_handler(table: TomlTable) -> None:
    """Adds valid values for the required fields of a handler, whose lines may still follow."""
    # Without a handler so far, it assumes one that takes every setting of `retry`.
    kind = next((kind for kind in _HANDLERS if kind in table.values), "forward")
    table.values.setdefault(kind, {})
    fields = table.table(kind).values
    if kind == "exec" and not (fields.get("command") or fields.get("shell")):
        fields["shell"] = "true"
    if kind == "webhook" and "url_secret" not in fields:
        fields.setdefault("url", "https://any.invalid/")
    if kind in ("webhook", "forward"):
        fields.setdefault("secret", "secret/any")
    if kind == "topic":
        fields.setdefault("name", "any")


def _check_size(text: str) -> None:
    if len(text.encode()) > FILE_BYTES_MAX:
        raise errors.TooLarge(f"a hook's file must be at most {FILE_BYTES_MAX} bytes")


def _declaration(table: TomlTable, *, editor_files: bool) -> HookDeclaration:
    table.only("events", "prefix", "timeout", "where", "editor_files", "retry", *_HANDLERS)
    kinds = [kind for kind in _HANDLERS if kind in table.values]
    if len(kinds) != 1:
        raise errors.InvalidArgument("a hook must have exactly one handler: exec, webhook, topic or forward")
    retry_table = table.table("retry").only("attempts", "delay", "max_delay", "jitter", "wait_for_receiver")
    usual = RetryPolicy()
    retry = RetryPolicy(
        retry_table.count("attempts", usual.attempts, ATTEMPTS_MAX),
        retry_table.seconds("delay", usual.delay_s, DELAY_HOURS_MAX),
        retry_table.seconds("max_delay", usual.delay_s_max, DELAY_HOURS_MAX),
        retry_table.flag("jitter"),
        retry_table.flag("wait_for_receiver"),
    )
    if retry.waits_for_receiver and kinds[0] not in ("webhook", "forward"):
        raise retry_table.refusal(
            "wait_for_receiver",
            f"applies only to webhooks and forwards; with {kinds[0]}, raise retry.attempts instead",
        )
    selection = _selection(table)
    where = dict(_filters(table.table("where"), ""))
    if "editor_files" in table.values:
        editor_files = table.flag("editor_files")
    elif _names_editor_files(selection.prefix, where):
        editor_files = True
    return HookDeclaration(
        selection,
        where,
        _HANDLERS[kinds[0]](table.table(kinds[0])),
        table.seconds("timeout", 30.0, TIMEOUT_HOURS_MAX),
        retry,
        editor_files,
    )


# --- which events ---


def _is_of_editor_files(event: StreamEvent) -> bool:
    """Whether an event concerns only editors' files. A rename of `conf` to `conf~` concerns `conf` too."""
    if not event.type.startswith(("kv.", "files.", "secrets.")):
        return False
    paths = event.also if event.type == "kv.batch" else (event.subject, *event.also)
    return all(is_scratch(path.encode()) for path in paths)


def _names_editor_files(prefix: str, where: Mapping[str, tuple[str, ...]]) -> bool:
    """Whether a filter such as `*.swp` asks for editors' files, and would otherwise match nothing."""
    patterns = [pattern for field in ("subject", "data.key", "data.path") for pattern in where.get(field, ())]
    # Each pattern becomes a name that it matches: *.sw? becomes .x.swp.
    examples = [pattern.replace("*", ".x").replace("?", "p") for pattern in patterns]
    return any(is_scratch(name.encode()) for name in (prefix, *examples))


def _selection(table: TomlTable) -> EventSelection:
    patterns = table.texts("events")
    prefix = table.text("prefix")
    if not patterns:
        raise table.refusal("events", 'is missing; for example events = ["kv.*"]')
    if not any(prefix.startswith(area) or area.startswith(prefix) for area in _AREAS):
        raise table.refusal(
            "prefix", f"must be a path below the mount that begins with one of {' '.join(_AREAS)}"
        )
    return EventSelection(types=patterns, prefix=prefix)


def _filters(table: TomlTable, above: str) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yields each field of `where` with its patterns. Nested tables give dotted names, such as data.key."""
    for name, value in table.values.items():
        field = above + name
        if isinstance(value, dict) and field.count(".") < _FIELD_DEPTH_MAX:
            yield from _filters(table.table(name), f"{field}.")
            continue
        if field not in ("subject", "type") and not field.startswith("data."):
            raise table.refusal(name, "a filter must be on subject, type or data.FIELD")
        values = value if isinstance(value, list) else [value]
        if not values or not all(isinstance(choice, str | int) for choice in values):
            raise table.refusal(name, "must be a pattern, a whole number, true, false, or a list of those")
        yield field, tuple(map(_as_text, values))


def _field_matches(value: object, field: str, patterns: tuple[str, ...]) -> bool:
    """Whether a pattern matches the dotted `field` of `value`. Of a list, any element may match."""
    if isinstance(value, list | tuple):
        return any(_field_matches(item, field, patterns) for item in value)
    if not field:
        return any(fnmatchcase(_as_text(value), pattern) for pattern in patterns)
    name, _, below = field.partition(".")
    return isinstance(value, Mapping) and name in value and _field_matches(value[name], below, patterns)


def _as_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


# --- handlers ---


def _exec(table: TomlTable) -> Handler:
    command = table.only("command", "shell").texts("command")
    script = table.text("shell")
    if bool(command) == bool(script):
        raise errors.InvalidArgument("exec: give either command or shell")
    if command and not (command[0].startswith("/") and command[0].isprintable()):
        raise table.refusal("command", "must begin with the absolute path of a program")
    return Exec(command or (*SHELL, script))


def _webhook(table: TomlTable) -> Handler:
    table.only(
        "url",
        "url_secret",
        "secret",
        "headers",
        "secret_headers",
        "certificate_secret",
        "proxy",
        "proxy_secret",
        "dead_on",
        "pause_on",
        "text",
    )
    if not (url := _url_or_secret(table, "url")):
        raise table.refusal("url", "is missing")
    proxy = _url_or_secret(table, "proxy")
    if isinstance(proxy, Url) and not is_proxy(proxy):
        raise table.refusal("proxy", "must be http://HOST:PORT")
    keys = table.texts("secret") if isinstance(table.values.get("secret"), list) else (table.text("secret"),)
    text = _chat_line(table)
    if text and "secret" not in table.values:  # a chat checks no signature
        keys = ()
    elif not 0 < len(keys) <= KEYS_MAX:
        raise table.refusal("secret", f"must be one path of a secret, or a list of up to {KEYS_MAX}")
    certificate = _secret(table, "certificate_secret") if "certificate_secret" in table.values else ""
    if certificate and isinstance(url, Url) and not url.has_tls:
        raise table.refusal("certificate_secret", "needs a url with https://")
    return Webhook(
        url,
        tuple(_checked_path(table, "secret", path) for path in keys),
        *_headers(table),
        certificate,
        proxy,
        _statuses(table, "dead_on", DEAD_ON),
        _statuses(table, "pause_on", ()),
        text,
    )


def _chat_line(table: TomlTable) -> ChatLine | None:
    text = table.text("text")
    try:
        return ChatLine(text) if "text" in table.values else None
    except ValueError as error:
        raise table.refusal("text", str(error)) from None


def is_header_value(text: str) -> bool:
    return bool(_HEADER_VALUE.fullmatch(text))


def _url_or_secret(table: TomlTable, name: str) -> Url | str:
    """Returns the URL in the field `name`, or the secret's path in `name`_secret, or else ""."""
    hidden = f"{name}_secret"
    if hidden in table.values:
        if name in table.values:
            raise table.refusal(name, f"cannot be combined with {hidden}")
        return _secret(table, hidden)
    if name not in table.values:
        return ""
    try:
        url = parse_url(table.text(name))
    except ValueError as error:
        raise table.refusal(name, str(error)) from None
    if url.login:
        raise table.refusal(
            name, f"is stored unencrypted, so it cannot contain a user or password: use {hidden}"
        )
    return url


def _headers(table: TomlTable) -> tuple[dict[str, str], dict[str, str]]:
    """Returns the values of `headers` and the paths of `secret_headers`, each by the name in lower case."""
    clear = table.table("headers")
    hidden = table.table("secret_headers")
    seen: set[str] = set()
    for headers in (clear, hidden):
        for name in headers.values:
            if not _HEADER_NAME.fullmatch(name) or _OWN_HEADERS.fullmatch(name.lower()):
                raise headers.refusal(name, "is not a header that a hook can set")
            if name.lower() in seen or len(seen) == HEADERS_MAX:
                raise headers.refusal(
                    name, f"a hook cannot set more than {HEADERS_MAX} headers, or repeat one"
                )
            seen.add(name.lower())
    for name in clear.values:
        if _CREDENTIALS.search(name.lower()):
            raise clear.refusal(name, "would be stored unencrypted: name a secret in secret_headers")
        if not is_header_value(clear.text(name)):
            raise clear.refusal(name, "must be one line of ASCII, without leading or trailing spaces")
    return (
        {name.lower(): clear.text(name) for name in clear.values},
        {name.lower(): _secret(hidden, name) for name in hidden.values},
    )


def _statuses(table: TomlTable, name: str, default: tuple[int, ...]) -> tuple[int, ...]:
    statuses = table.values.get(name, list(default))
    if not isinstance(statuses, list) or not all(
        type(status) is int and 300 <= status <= 599 for status in statuses
    ):
        raise table.refusal(name, "must be a list of HTTP statuses from 300 to 599, such as [410]")
    return tuple(statuses)


def _topic(table: TomlTable) -> Handler:
    name = table.only("name").text("name", required=True)
    topics.check_name("topic", name)
    return Topic(name)


def _forward(table: TomlTable) -> Handler:
    return Forward(_secret(table.only("secret")))


def _secret(table: TomlTable, name: str = "secret") -> str:
    return _checked_path(table, name, table.text(name))


def _checked_path(table: TomlTable, name: str, path: str) -> str:
    if not _SECRET.fullmatch(path) or path.startswith("whsec_"):
        raise table.refusal(name, "must be the path of a secret, such as secret/hooks/ci, never its value")
    return path


_HANDLERS: Final = {"exec": _exec, "webhook": _webhook, "topic": _topic, "forward": _forward}
