"""`aspen hook`: declares hooks, shows their state, and redelivers failed events (docs/watches.md)."""

import json
from collections.abc import Mapping, Sequence
from typing import IO, Any, Final

import click

from aspenfs import errors
from aspenfs.client.connection import ControlResponse
from aspenfs.console.amounts import plain_duration
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    Failure,
    escape_bytes,
    escape_text,
    failures,
    local_time,
    print_json,
    to_json,
)
from aspenfs.console.properties import Property, declare
from aspenfs.console.repeatable import if_missing
from aspenfs.console.table import aligned, print_table
from aspenfs.errors import Reason
from aspenfs.formats.text import json_bytes, toml_value
from aspenfs.host import user_files
from aspenfs.monitoring.warnings import first_few

_POSITIVE: Final = click.IntRange(1, 2**63 - 1)
_WEBHOOK_FIELDS: Final = ("url_secret", "certificate_secret", "proxy", "proxy_secret", "dead_on", "pause_on")
_RETRY_FIELDS: Final = ("attempts", "delay", "max_delay", "jitter", "wait_for_receiver")
_READ_BYTES_MAX: Final = 1 << 20  # the daemon's limit is lower


def _ask(settings: GlobalOptions, method: str, **params: Any) -> ControlResponse:
    try:
        json.dumps(params, ensure_ascii=False).encode()
    except UnicodeEncodeError:
        raise click.UsageError("an argument is not UTF-8") from None
    with failures(), settings.client() as client:
        try:
            return client.call(f"hook.{method}", **params)
        except (errors.NoSpace, errors.TooLarge, errors.Compacted) as error:  # the usual advice is about keys
            raise Failure(str(error), name=type(error).__name__, reason=error.reason) from None


def _read(file: IO[bytes]) -> str:
    with failures():
        return user_files.read_text(file, _READ_BYTES_MAX)


def _statuses(ctx: click.Context, param: click.Parameter, given: str | None) -> list[int] | None:
    try:
        return None if given is None else [int(status) for status in given.replace(",", " ").split()]
    except ValueError:
        raise click.BadParameter("must be HTTP statuses separated by commas, such as 404,410") from None


def _pairs(option: str, given: Sequence[str], example: str) -> list[tuple[str, str]]:
    """Splits each NAME=VALUE argument into a pair, with the name quoted for TOML."""
    if not all("=" in pair for pair in given):
        raise click.BadParameter(f"must have the form {example}", param_hint=option)
    return [(toml_value(pair.partition("=")[0]), pair.partition("=")[2]) for pair in given]


@click.group(epilog=EXIT_CODES_HELP)
def hook() -> None:
    """Act on events: run a program, call a webhook, publish to a topic, or forward to another cluster.

    Each hook is also the file cluster/hooks/NAME.toml.
    """


@hook.command(
    epilog="""\b
Examples:
  aspen hook put site --on forge.ref_update --prefix forge/site/ -- /usr/local/bin/rebuild
  aspen hook put ci --on 'forge.*' --webhook https://ci.example.com/ --secret secret/ci --wait-for-receiver
  aspen hook put chat --on 'forge.*' --url-secret secret/hooks/chat --text '{type}: {subject}'
  aspen hook put changes --on 'kv.*' --topic changes
  aspen hook put site --file site.toml"""
)
@click.argument("name")
@click.argument("command", nargs=-1)
@click.option(
    "--file", "-f", type=click.File("rb"), help="Read the declaration from a TOML file; - is stdin."
)
@click.option(
    "--on", multiple=True, metavar="PATTERN", help="Match these event types, such as 'kv.*'. Repeatable."
)
@click.option("--prefix", metavar="PATH", help="Match only subjects with this prefix, such as kv/app/.")
@click.option(
    "--where", multiple=True, metavar="FIELD=PATTERN", help="Match only events whose FIELD matches PATTERN."
)
@click.option(
    "--editor-files/--no-editor-files",
    default=None,
    help="Include events for editors' swap and backup files.  [default for a new hook: no]",
)
@click.option("--shell", metavar="SCRIPT", help="Run /bin/sh -c SCRIPT.")
@click.option("--webhook", metavar="URL", help="POST each event to URL, signed with --secret.")
@click.option(
    "--url-secret", metavar="SECRET", help="Read the webhook's URL from this secret, in place of --webhook."
)
@click.option(
    "--secret",
    multiple=True,
    metavar="SECRET",
    help="The path of the secret with the webhook's key. Repeat it during a rotation.",
)
@click.option("--text", metavar="LINE", help="Post LINE to Slack or Mattermost, with fields like {subject}.")
@click.option(
    "--header", multiple=True, metavar="NAME=VALUE", help="Send this header, which is stored unencrypted."
)
@click.option(
    "--secret-header",
    multiple=True,
    metavar="NAME=SECRET",
    help="Send a header, such as Authorization, with its value read from SECRET.",
)
@click.option("--certificate-secret", metavar="SECRET", help="Read a client certificate and key from SECRET.")
@click.option("--proxy", metavar="URL", help="Connect through the proxy at http://HOST:PORT.")
@click.option("--proxy-secret", metavar="SECRET", help="Read a proxy's URL, user and password from SECRET.")
@click.option(
    "--dead-on",
    metavar="STATUS,...",
    callback=_statuses,
    help="Do not retry an event after these HTTP statuses; '' for none.  [default: 400,410,413,415,422]",
)
@click.option(
    "--pause-on",
    metavar="STATUS,...",
    callback=_statuses,
    help="Pause the hook on these HTTP statuses; usually 410.",
)
@click.option("--topic", metavar="TOPIC", help="Publish each event to this topic.")
@click.option("--forward", metavar="SECRET", help="Forward events to the cluster whose ticket is in SECRET.")
@click.option(
    "--timeout",
    metavar="TIME",
    callback=plain_duration,
    help="The time limit of one attempt.  [default: 30s]",
)
@click.option(
    "--attempts",
    type=int,
    help="The number of failed attempts before an event becomes a dead letter.  [default: 10]",
)
@click.option(
    "--delay",
    metavar="TIME",
    callback=plain_duration,
    help="The delay before the first retry; it doubles with each retry.  [default: 1s]",
)
@click.option(
    "--max-delay",
    metavar="TIME",
    callback=plain_duration,
    help="The maximum delay between retries.  [default: 5m]",
)
@click.option("--jitter", is_flag=True, default=None, help="Shorten each delay randomly, by up to half.")
@click.option(
    "--wait-for-receiver",
    is_flag=True,
    default=None,
    help="Do not count attempts while the receiver of a webhook or forward is unavailable, "
    "so events keep their order.",
)
@click.pass_obj
def put(settings: GlobalOptions, /, name: str, file: IO[bytes] | None, **options: Any) -> None:
    """Declare the hook NAME, or replace its declaration.

    A new hook begins with the next event; a replaced one keeps its cursor. A host runs COMMAND only if its
    own /etc/aspenfs/hooks.toml allows it.
    """
    has_options = any(value not in (None, ()) for value in options.values())
    if (file and has_options) or (not file and not options["on"]):
        raise click.UsageError("specify either --file, or --on and a handler")
    text = _read(file) if file else _declaration(options)
    is_new = _ask(settings, "put", name=name, text=text).result
    click.echo(f"{'declared' if is_new else 'replaced'} {name}")
    if options["webhook"] and ("?" in options["webhook"] or options["text"]):
        click.echo("The URL is stored unencrypted. If it has a token, use --url-secret.", err=True)
    if refusal := _ask(settings, "dry_run", text=text).result["refusal"]:
        click.echo(f"This host cannot run it: {escape_text(refusal)}", err=True)


def _declaration(options: Mapping[str, Any]) -> str:
    """Returns the TOML file that the options of `put` stand for. A field that is None is left out."""
    where: dict[str, list[str]] = {}
    for field, pattern in _pairs("--where", options["where"], "FIELD=PATTERN, such as subject='*.conf'"):
        where.setdefault(field, []).append(pattern)
    keys = options["secret"]
    secret = keys[0] if len(keys) == 1 else keys or None
    tables = {
        "": {
            "events": options["on"],
            "prefix": options["prefix"],
            "timeout": options["timeout"],
            "editor_files": options.get("editor_files"),
        },
        "where": where,
        "exec": {"command": options["command"] or None, "shell": options["shell"]},
        "webhook": {
            "url": options["webhook"],
            "text": options["text"],
            "secret": secret,
            **{name: options[name] for name in _WEBHOOK_FIELDS},
        },
        "webhook.headers": _headers("--header", options["header"], "NAME=VALUE"),
        "webhook.secret_headers": _headers("--secret-header", options["secret_header"], "NAME=SECRET"),
        "topic": {"name": options["topic"]},
        "forward": {"secret": options["forward"]},
        "retry": {name: options[name] for name in _RETRY_FIELDS},
    }
    parts = []
    for table, fields in tables.items():
        if lines := [
            f"{name} = {toml_value(value)}\n" for name, value in fields.items() if value is not None
        ]:
            heading = f"[{table}]\n" if table else ""
            parts.append(heading + "".join(lines))
    return "\n".join(parts)


def _headers(option: str, given: Sequence[str], example: str) -> dict[str, str]:
    headers = dict(_pairs(option, given, example))
    if len(headers) < len(given):
        raise click.BadParameter("a header cannot be given more than once", param_hint=option)
    return headers


@hook.command()
@click.argument("name")
@json_option
@click.pass_obj
def show(settings: GlobalOptions, name: str, as_json: bool) -> None:
    """Print the declaration of a hook."""
    text = _ask(settings, "get", name=name).result
    if as_json:
        print_json({"name": name, "declaration": text})
    else:
        click.echo(text.encode(), nl=False)


@hook.command("list")
@json_option
@click.pass_obj
def list_hooks(settings: GlobalOptions, as_json: bool) -> None:
    """Show each hook, the node that runs it, and why none does."""
    hooks = _ask(settings, "list").result
    if as_json:
        print_json(hooks)
        return
    columns = ("name", "handler", "state", "node", "delivered", "failed", "dead")
    table = [["-" if listed[name] is None else str(listed[name]) for name in columns] for listed in hooks]
    print_table([name.upper() for name in columns], table, empty="no hooks: see `aspen hook put --help`")
    for listed in hooks:
        for node, cause in sorted(listed["refusals"].items()):
            click.echo(f"{listed['name']} cannot run on {node}: {cause}")
        if not listed["standbys"]:
            for node, cause in sorted(listed["no_standbys"].items()):
                click.echo(f"{listed['name']} has no standby on {node}: {cause}")
        if listed["error"]:
            click.echo(f"{listed['name']} failed last time: {listed['error']}")


@declare(Property.DESTRUCTIVE)
@hook.command()
@click.argument("name")
@click.pass_obj
def remove(settings: GlobalOptions, name: str) -> None:
    """Remove a hook with its cursor, history and dead letters."""
    _ask(settings, "remove", name=name)


@hook.command()
@click.argument("name")
@click.pass_obj
def pause(settings: GlobalOptions, name: str) -> None:
    """Stop a hook and its running handler; events wait."""
    _ask(settings, "pause", name=name, paused=True)


@hook.command()
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.pass_obj
def resume(settings: GlobalOptions, names: tuple[str, ...]) -> None:
    """Resume after a pause or a restore, or retry a failed event at once."""
    for name in names:
        _ask(settings, "pause", name=name, paused=False)


@hook.command()
@click.argument("name")
@click.option(
    "--from-revision",
    "revision",
    type=_POSITIVE,
    required=True,
    metavar="REV",
    help="The first revision to deliver.",
)
@click.pass_obj
def replay(settings: GlobalOptions, name: str, revision: int) -> None:
    """Deliver events again from a revision, or skip ahead to it."""
    _ask(settings, "replay", name=name, revision=revision)


@hook.command("dry-run")
@click.argument("name", required=False)
@click.option("--file", "-f", type=click.File("rb"), help="Use the declaration in this file instead of NAME.")
@click.option(
    "--from-revision",
    "revision",
    type=_POSITIVE,
    metavar="REV",
    help="Start at revision REV.  [default: the oldest retained]",
)
@click.option(
    "--limit", type=_POSITIVE, default=100, show_default=True, help="The maximum number of events to show."
)
@json_option
@click.pass_obj
def dry_run(
    settings: GlobalOptions,
    name: str | None,
    file: IO[bytes] | None,
    revision: int | None,
    limit: int,
    as_json: bool,
) -> None:
    """Show the past events that a hook matches; run nothing."""
    if (name is None) == (file is None):
        raise click.UsageError("specify either NAME or --file")
    text = _read(file) if file else _ask(settings, "get", name=name).result
    declared = {} if file else {"name": name}
    answer = _ask(settings, "dry_run", text=text, revision=revision or 0, limit=limit, **declared)
    events = [json.loads(item) for item in answer.items]
    refusal = answer.result["refusal"]
    if as_json:
        print_json({"events": events, "refusal": refusal})
        return
    table = [
        (str(event["revision"]), event["type"], escape_text(event.get("subject", ""))) for event in events
    ]
    print_table(("REVISION", "TYPE", "SUBJECT"), table, empty="no recorded event matches")
    if len(events) == limit:
        click.echo(f"These are the first {limit}: see --limit and --from-revision.")
    click.echo(f"This host cannot run it: {escape_text(refusal)}" if refusal else "This host can run it.")


_output_option = click.option("--output", "-o", is_flag=True, help="Include the handler's output.")


@hook.command()
@click.argument("name")
@_output_option
@json_option
@click.pass_obj
def history(settings: GlobalOptions, name: str, output: bool, as_json: bool) -> None:
    """Show the last 100 attempts of a hook."""
    _print_attempts(_ask(settings, "history", name=name).items, "no attempts yet", output, as_json)


@hook.command()
@click.argument("name")
@_output_option
@json_option
@click.pass_obj
def dead(settings: GlobalOptions, name: str, output: bool, as_json: bool) -> None:
    """Show the dead letters: events that a hook has given up."""
    letters = _ask(settings, "dead", name=name).items
    _print_attempts(letters, "no dead letters", output, as_json)
    if not as_json:
        _note_overtaken(name, _overtaken(letters))


def _overtaken(letters: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    return [letter for letter in letters if letter.get("overtaken")]


def _note_overtaken(name: str, letters: Sequence[dict[str, Any]]) -> None:
    if not letters:
        return
    subjects = first_few(list(dict.fromkeys(letter["subject"] for letter in letters)))
    oldest = min(letter["revision"] for letter in letters)
    click.echo(
        f"aspen: newer events have overtaken {len(letters)} of the dead letters ({subjects}), so a redrive "
        "can leave the receiver with an old state\n"
        f"  `aspen hook replay {name} --from-revision {oldest}` delivers them and all later events in order",
        err=True,
    )


def _print_attempts(entries: Sequence[dict[str, Any]], empty: str, output: bool, as_json: bool) -> None:
    if as_json:
        for entry in entries:
            entry |= json_bytes("output", entry["output"])
            if "event" in entry:
                entry["event"] = json.loads(entry["event"])
        print_json(entries)
        return
    table = [
        (
            local_time(attempt["time_ns"]),
            attempt["node"],
            str(attempt["revision"]),
            attempt["type"],
            attempt["subject"],
            str(attempt["attempt"]),
            f"{attempt['took_ms']} ms",
            ": ".join(filter(None, (attempt["result"], attempt["error"]))),
        )
        for attempt in entries
    ]
    head, *lines = aligned([("TIME", "NODE", "REVISION", "TYPE", "SUBJECT", "TRY", "TOOK", "RESULT"), *table])
    click.echo(head if entries else empty)
    for line, entry in zip(lines, entries, strict=True):
        click.echo(line)
        for printed in entry["output"].splitlines() if output else ():
            click.echo(f"    {escape_bytes(printed)}")


@hook.command()
@click.argument("name")
@json_option
@click.pass_obj
def redrive(settings: GlobalOptions, name: str, as_json: bool) -> None:
    """Try the dead letters of a hook again.

    They arrive after the events that were delivered meanwhile. A note names the affected letters.
    """
    overtaken = _overtaken(_ask(settings, "dead", name=name).items)
    count = _ask(settings, "redrive", name=name).result
    if as_json:
        print_json({"count": count, "overtaken": [letter["id"] for letter in overtaken]})
    else:
        click.echo(f"dead letters due again: {count}")
        _note_overtaken(name, overtaken)


@declare(Property.DESTRUCTIVE)
@hook.command()
@click.argument("name")
@json_option
@click.pass_obj
def discard(settings: GlobalOptions, name: str, as_json: bool) -> None:
    """Delete the dead letters of a hook."""
    count = _ask(settings, "discard", name=name).result
    click.echo(to_json({"count": count}) if as_json else f"dead letters deleted: {count}")


@hook.group()
def ticket() -> None:
    """Let other clusters forward events to this one."""


@ticket.command("create")
@click.argument("name")
@click.option("--topic", required=True, help="The topic that receives the forwarded events.")
@click.option(
    "--address",
    "addresses",
    multiple=True,
    metavar="HOST:PORT",
    help="The address at which senders reach this cluster. Default: from this host's forward.listen.",
)
@click.option(
    "--ttl",
    default="365d",
    show_default=True,
    metavar="TIME",
    callback=plain_duration,
    help="The ticket's lifetime.",
)
@if_missing(Reason.TICKET_EXISTS)
@json_option
@click.pass_obj
def create_ticket(settings: GlobalOptions, /, as_json: bool, **wanted: Any) -> None:
    """Print a new ticket. It publishes to one topic, and can neither join nor read."""
    created = _ask(settings, "ticket.create", **wanted).result
    if as_json:
        print_json(created)
        return
    click.echo(created["ticket"])
    click.echo(
        f"For {', '.join(created['addresses'])}. Keep it as a secret of the sending cluster.", err=True
    )


@ticket.command("list")
@json_option
@click.pass_obj
def list_tickets(settings: GlobalOptions, as_json: bool) -> None:
    """Show the tickets."""
    tickets = _ask(settings, "ticket.list").result
    if as_json:
        print_json(tickets)
        return
    table = [(ticket["name"], ticket["topic"], local_time(ticket["expires_ns"])) for ticket in tickets]
    print_table(("NAME", "TOPIC", "EXPIRES"), table, empty="no tickets")


@declare(Property.DESTRUCTIVE)
@ticket.command("revoke")
@click.argument("name")
@click.pass_obj
def revoke_ticket(settings: GlobalOptions, name: str) -> None:
    """Revoke a ticket at once, on open connections too."""
    _ask(settings, "ticket.revoke", name=name)
