"""What the commands for issues, patches, reviews and policies share: arguments, texts, and the request."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import wraps
from typing import IO, Any, Final

import click
from click.shell_completion import CompletionItem

from aspenfs import errors
from aspenfs.cli.aspen import Settings
from aspenfs.cli.client import Answer
from aspenfs.cli.kv import json_option
from aspenfs.cli.output import EXIT_COMPARE_FAILED, Failure, failures, print_json, shown
from aspenfs.limits import MIB

FILE_BYTES_MAX: Final = MIB  # more than any text that the daemon takes, also in UTF-16
NUMBER: Final = click.IntRange(1, 2**32 - 1)
_NOT_UTF8: Final = re.compile("[\udc80-\udcff]")  # as Python keeps such bytes of a command line
Callback = Callable[..., None]


@dataclass(frozen=True, slots=True)
class Asking:
    """The repository of a command, and the options that all these commands have."""

    settings: Settings
    name: str
    user: str | None
    as_json: bool
    kind: str

    def ask(self, method: str, /, *, patience_s: float = 0, **params: Any) -> Answer:
        """Sent once: repeated after a restart of the daemon, it could open a second issue."""
        items: list[Any] = []
        params |= {"name": self.name, "user": self.user, "kind": self.kind}
        for name, value in params.items():
            if _NOT_UTF8.search("".join(value) if isinstance(value, (str, tuple)) else ""):
                raise Failure(f"{name}: is not UTF-8", advice="check the terminal's encoding")
        with failures(), self.settings.client(timeout_s=max(patience_s, self.settings.timeout_s)) as client:
            try:
                return Answer(client.follow(f"tracker.{method}", items.append, **params), items)
            except errors.Stale as error:
                raise Failure(str(error), exit_code=EXIT_COMPARE_FAILED, name="Stale") from None

    def print(self, result: Any, text: str) -> None:
        if self.as_json:
            print_json(result)
        else:
            click.echo(safe(text))


def on_repository(callback: Callback) -> Callback:
    """Gives a command the argument REPO, --as and --json, and calls it with them as an `Asking`."""

    @wraps(callback)
    def call(repo: str, user: str | None, as_json: bool, **given: Any) -> None:
        context = click.get_current_context()
        callback(Asking(context.obj, repo, user, as_json, _kind(context)), **given)

    user = click.option("--as", "user", metavar="USER", envvar="ASPEN_FORGE_USER", show_envvar=True,
                        help="Act as this user of the host, with that user's rights.")  # fmt: skip
    return click.argument("repo", shell_complete=complete_repository)(user(json_option(call)))


def on_item(callback: Callback) -> Callback:
    """`on_repository`, and the argument NUMBER."""
    return on_repository(click.argument("number", type=NUMBER, shell_complete=_complete_number)(callback))


def with_text(what: str) -> Callable[[Callback], Callback]:
    """Gives a command -m and -F, and calls it with `text`, which is None without both."""

    def decorate(callback: Callback) -> Callback:
        @wraps(callback)
        def call(asking: Asking, message: str | None, file: IO[bytes] | None, **given: Any) -> None:
            if message is not None and file is not None:
                raise click.UsageError("give --message or --file, not both")
            callback(asking, text=message if file is None else read_text(file), **given)

        file = click.option("-F", "--file", type=click.File("rb"), help="The same from a file; - is stdin.")
        return click.option("-m", "--message", metavar="TEXT", help=what)(file(call))

    return decorate


def read_text(file: IO[bytes]) -> str:
    from aspenfs.secrets.age.keys import text_of

    with failures():
        data = file.read(FILE_BYTES_MAX + 1)
    name = getattr(file, "name", "-")
    if len(data) > FILE_BYTES_MAX:
        raise Failure(f"{name}: more than {FILE_BYTES_MAX} bytes", name="TooLarge")
    try:
        return text_of(data)
    except errors.InvalidArgument as error:
        raise Failure(f"{name}: {error}", advice="save it as UTF-8", name="InvalidArgument") from None


def safe(text: str) -> str:
    """Other people's text for a terminal: control characters but line ends and tabs are escaped."""
    return "\n".join("\t".join(map(shown, line.split(b"\t"))) for line in text.encode().split(b"\n"))


def _kind(context: click.Context) -> str:
    return "issue" if context.parent is not None and context.parent.command.name == "issue" else "patch"


def _offered(context: click.Context, method: str, **params: Any) -> Answer:
    try:
        with Settings(context.find_root().params.get("state_dir"), timeout_s=2).client() as client:
            return client.call(method, **params)
    except (errors.AspenError, Failure):
        return Answer([], [])  # a completion has no place for an error


def complete_repository(context: click.Context, param: click.Parameter, typed: str) -> list[str]:
    return [one["name"] for one in _offered(context, "forge.list").result if one["name"].startswith(typed)]


def _complete_number(context: click.Context, param: click.Parameter, typed: str) -> list[CompletionItem]:
    state, name = "closed" if context.command.name == "reopen" else "open", context.params.get("repo")
    found = _offered(context, "tracker.list", name=name, kind=_kind(context), state=state, limit=500).items
    offers = [CompletionItem(str(one["number"]), help=safe(one["title"])) for one in found]
    return [offer for offer in offers if offer.value.startswith(typed)]
