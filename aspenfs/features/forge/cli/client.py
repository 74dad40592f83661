"""Shared code of the commands for issues, patches, reviews and policies: arguments, text input and
requests.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import wraps
from typing import IO, Any, Final

import click
from click.shell_completion import CompletionItem

from aspenfs import errors
from aspenfs.client.connection import ControlResponse
from aspenfs.console.options import GlobalOptions, completion_client, json_option
from aspenfs.console.output import EXIT_COMPARE_FAILED, Failure, escape_bytes, failures, print_json
from aspenfs.console.path_types import FROM_BRANCH
from aspenfs.features.forge.cli import transport
from aspenfs.features.forge.cli.current_branch import current_branch, current_commit
from aspenfs.features.forge.cli.repository_name import RepositoryName
from aspenfs.host import user_files
from aspenfs.limits import MIB

FILE_BYTES_MAX: Final = MIB  # more than any text that the daemon takes
GIT_S: Final = 600.0  # the daemon may have to copy the repository to its disk first
NUMBER: Final = click.IntRange(1, 2**32 - 1)
PAGE_ITEMS: Final = 1_000  # the most that the daemon lists for every user
_NOT_UTF8: Final = re.compile("[\udc80-\udcff]")  # as Python keeps such bytes of a command line
_PRIVILEGED: Final = ("checks", "policy")  # methods that only the control socket has
Callback = Callable[..., None]


@dataclass(frozen=True, slots=True)
class TrackerClient:
    """Sends one command's tracker requests and prints results. It holds the repository and the common
    options.
    """

    settings: GlobalOptions
    name: str
    user: str | None
    as_json: bool
    kind: str
    is_local: bool = False  # it uses the control socket, whatever logins there are

    def ask(self, method: str, /, *, wait_s: float = 0, **params: Any) -> ControlResponse:
        """Calls a tracker method of the daemon, or at the address of the user's login. Raises Failure."""
        params |= {"name": self.name or None, "user": self.user or None, "kind": self.kind or None}
        for name, value in params.items():
            if _NOT_UTF8.search("".join(value) if isinstance(value, (str, tuple)) else ""):
                raise Failure(f"{name}: must be valid UTF-8", advice="check the terminal's encoding")
        send = transport.follow if self.is_local or method in _PRIVILEGED else transport.request_once
        try:
            return send(self.settings, f"tracker.{method}", wait_s, params)
        except Failure as failure:
            if failure.name != "Stale":
                raise
            raise Failure(failure.message, exit_code=EXIT_COMPARE_FAILED, name="Stale") from None

    def print(self, result: Any, text: str) -> None:
        for warning in result.get("warnings", ()) if isinstance(result, dict) else ():
            click.echo(f"aspen: warning: {safe(warning)}", err=True)
        if self.as_json:
            print_json(result)
        else:
            click.echo(safe(text))


as_user = click.option(
    "--as",
    "user",
    metavar="USER",
    envvar="ASPEN_FORGE_USER",
    show_envvar=True,
    help="Act as this local user, with that user's rights (only for root and the daemon's user).",
)


def on_repository(callback: Callback) -> Callback:
    """Adds the argument REPO, --as and --json to a command, and passes them to it as a `TrackerClient`."""

    @wraps(callback)
    def call(repo: str, user: str | None, as_json: bool, **given: Any) -> None:
        context = click.get_current_context()
        callback(TrackerClient(context.obj, repo, user, as_json, _kind(context)), **given)

    return click.argument("repo", type=RepositoryName(), shell_complete=complete_repository)(
        as_user(json_option(call))
    )


def on_item(callback: Callback) -> Callback:
    """Adds the arguments of `on_repository` and the argument NUMBER to a command."""

    @wraps(callback)
    def call(tracker: TrackerClient, /, number: int, **given: Any) -> None:
        callback(tracker, number=number or _patch_of_current_branch(tracker), **given)

    number_type = _ItemNumber(NUMBER.min, NUMBER.max)
    return on_repository(click.argument("number", type=number_type, shell_complete=_complete_number)(call))


class _ItemNumber(click.IntRange):
    """The argument NUMBER. It is 0 for the patch of the current branch."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return 0 if value == FROM_BRANCH else super().convert(value, param, ctx)


def _patch_of_current_branch(tracker: TrackerClient) -> int:
    """Returns the open patch that follows the current branch, or else the one whose head is checked out."""
    branch = current_branch()
    patches: list[Any] = []
    while page := tracker.ask("list", state="open", before=_last_number(patches), limit=PAGE_ITEMS).items:
        patches += page
    numbers = [patch["number"] for patch in patches if patch.get("source") == branch]
    if not numbers:  # a push to refs/for/ names no branch
        commit = current_commit()
        numbers = [
            patch["number"] for patch in patches if patch["head"] == commit and not patch.get("source")
        ]
    if not numbers:
        raise Failure(
            f"the branch {safe(branch)} has no open patch in {tracker.name}",
            advice="`aspen patch create` opens one; for any other patch, give its number",
            name="NotFound",
        )
    if len(numbers) > 1:
        listed = ", ".join(map(str, sorted(numbers)))
        raise Failure(
            f"the branch {safe(branch)} has several open patches: {listed}",
            advice="specify the number of the patch that you mean",
        )
    if not tracker.as_json:
        click.echo(f"aspen: using patch {numbers[0]}, from the branch {safe(branch)}", err=True)
    return int(numbers[0])


def _last_number(items: Sequence[Any]) -> int | None:
    return items[-1]["number"] if items else None


def with_text(what: str) -> Callable[[Callback], Callback]:
    """Adds -m and -F to a command, and passes their content as `text`, which is None if neither is given."""

    def decorate(callback: Callback) -> Callback:
        @wraps(callback)
        def call(tracker: TrackerClient, message: str | None, file: IO[bytes] | None, **given: Any) -> None:
            if message is not None and file is not None:
                raise click.UsageError("specify --message or --file, not both")
            callback(tracker, text=message if file is None else read_text(file), **given)

        file = click.option(
            "-F", "--file", type=click.File("rb"), help="Read the text from a file; - is stdin."
        )
        return click.option("-m", "--message", metavar="TEXT", help=what)(file(call))

    return decorate


def read_text(file: IO[bytes]) -> str:
    with failures():
        return user_files.read_text(file, FILE_BYTES_MAX)


def safe(text: str) -> str:
    """Escapes control characters, except newlines and tabs, so that other users' text is safe for a
    terminal.
    """
    return "\n".join("\t".join(map(escape_bytes, line.split(b"\t"))) for line in text.encode().split(b"\n"))


def _kind(context: click.Context) -> str:
    return "issue" if context.parent is not None and context.parent.command.name == "issue" else "patch"


def _call_for_completion(context: click.Context, method: str, **params: Any) -> ControlResponse:
    try:
        with completion_client(context) as client:
            return client.call(method, **params)
    except errors.AspenError, Failure:
        return ControlResponse([], [])  # a completion has no place for an error


def complete_repository(context: click.Context, param: click.Parameter, typed: str) -> list[str]:
    return [
        repository["name"]
        for repository in _call_for_completion(context, "forge.list").result
        if repository["name"].startswith(typed)
    ]


def _complete_number(context: click.Context, param: click.Parameter, typed: str) -> list[CompletionItem]:
    is_closed = context.command.name == "reopen" and "thread" not in {
        option.name for option in context.command.params
    }
    state = "closed" if is_closed else "open"
    if context.command.name == "revert":
        state = "merged"
    name = context.params.get("repo")
    listed = _call_for_completion(
        context, "tracker.list", name=name, kind=_kind(context), state=state, limit=500
    ).items
    offers = [CompletionItem(str(entry["number"]), help=safe(entry["title"])) for entry in listed]
    return [offer for offer in offers if offer.value.startswith(typed)]
