"""`aspen audit`: shows, searches and verifies the audit trails.

`tail` and `verify` read the files directly and need no daemon. The daemon is needed only to hash a path and
to report where the trail should end.
"""

import heapq
import json
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any, BinaryIO, Final

import click

from aspenfs import errors
from aspenfs.console.amounts import RETENTION
from aspenfs.console.moments import Edge, Moment
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    EXIT_REFUSED,
    Failure,
    escape_bytes,
    escape_text,
    failures,
    flush,
    print_bytes,
    print_json,
    to_json,
)
from aspenfs.console.properties import Property, declare
from aspenfs.console.table import is_for_person, print_table, with_local_times
from aspenfs.features.access.cli.requests import ask, login_in_use, report
from aspenfs.features.access.core.audit.chain import ChainFinding, ChainLink, ChainVerifier, DeviceVerifier
from aspenfs.features.access.core.audit.names import SECRETS, TRAILS
from aspenfs.features.access.core.audit.paths import versioned_paths
from aspenfs.features.access.core.audit.repeats import newest_of_each
from aspenfs.features.access.core.audit.steps import JoinedAct, joined_acts
from aspenfs.features.access.core.audit.summary import looks_back, summary
from aspenfs.features.access.core.identity.labels import people_labels
from aspenfs.features.access.service.audit import replica_files
from aspenfs.features.access.service.audit.condensed import (
    CONDENSED,
    FOLDER,
    WAITING,
    condensed_files,
    numbered,
    origin_of,
)
from aspenfs.features.access.service.audit.directories import DIRECTORY, directory_of, files
from aspenfs.features.access.service.audit.pages import searched_files
from aspenfs.formats.rfc3339 import format_time
from aspenfs.host import presence
lazy from aspenfs.features.access.cli.addressed import secret_at

_LOOK_S: Final = 0.25  # between two looks for new records
_CELL_CHARS_MAX: Final = 200
_FINDINGS_MAX: Final = 100
_DEFECT_DAYS: Final = 90  # for which a defect of a condensed file's source fails a verification
_LINE_BYTES_MAX: Final = 1024 * 1024  # far more than a record
_IN_CLEAR: Final = ("sys/init", "sys/unseal", "sys/rekey/undo")  # recorded without the key for hashes
_UNMOUNTED: Final = ("cluster", "etcd", "events", "exports", "forge", "forge-account", "topics")


@click.group(
    epilog=f"""\b
Try:
  aspen audit search ann --since 7d         what ann has done, and what was done to her
  aspen audit tail -f                       each access as it happens
  aspen audit search secret/app/db          who has read or written this secret
  aspen audit tail -n 1000 | jq -r 'select(.result != "ok") | [.time, .uid, .command, .result] | @tsv'
  aspen audit verify                        whether a record was changed or is missing

{EXIT_CODES_HELP}"""
)
def audit() -> None:
    """Who has used secrets and repositories, and who has administered the cluster."""


def _own_trails(settings: GlobalOptions) -> Path:
    """Returns the directory of this host's trails. Raises Failure on a host that has only a login."""
    top = settings.directory.path / DIRECTORY
    with failures():
        if not os.path.isdir(top) and login_in_use(settings):
            raise Failure(
                "this command must run on a member, since it reads local files",
                advice="on this host, use `aspen audit search`",
            )
    return top


def _files(top: Path, *, may_be_empty: bool = False) -> Mapping[str, Sequence[Path]]:
    """Returns the files of each trail."""
    with failures():
        next(top.iterdir(), None)  # raises for a missing or unreadable directory, which `glob` would not
        trail_files = {trail: files(directory_of(top, trail)) for trail in TRAILS}
    if not (may_be_empty or any(trail_files.values())):
        raise Failure(f"there is no audit trail in {top}")
    return trail_files


# --- paths ---


def _api_paths(settings: GlobalOptions, path: str) -> Sequence[str]:
    """Returns the API paths that `path` may stand for, the likeliest first.

    A secret of KV version 2 has several, such as secret/data/app and secret/metadata/app for secret/app.
    """
    if "/secrets/" in f"/{path}":
        path = secret_at(settings, path, only_reads=True)
    path = path.strip("/")
    if path.startswith("sys/"):
        return [path]
    try:
        mount = ask(settings, "read", f"sys/internal/ui/mounts/{path}")["data"]
    except Failure:
        if path.partition("/")[0] not in _UNMOUNTED:
            raise
        return [path]
    top = mount.get("path", "")
    below = path[len(top) :]
    if mount.get("type") != "kv" or mount["options"]["version"] == "1" or not below:
        return [path]
    return versioned_paths(top.rstrip("/"), below)


def _hash(settings: GlobalOptions, path: str) -> str:
    if path in _IN_CLEAR:
        return path
    return str(ask(settings, "update", "sys/audit-hash/file", {"input": path})["data"]["hash"])


def _shown_as(settings: GlobalOptions, path: str) -> Sequence[str]:
    """Returns all that records may show for a path."""
    path = path.strip("/").removesuffix(".git") if path.startswith("forge/") else path.strip("/")
    try:
        return [path, *(_hash(settings, api_path) for api_path in _api_paths(settings, path))]
    except Failure:
        if path.partition("/")[0] not in ("forge", "cluster"):  # those are found on a sealed node too
            raise
        return [path]


@declare(Property.BY_LOGIN)
@audit.command("hash")
@click.argument("path")
@json_option
@click.pass_obj
def hash_(settings: GlobalOptions, path: str, as_json: bool) -> None:
    """Print what the trail shows in place of PATH, such as secret/app/db or transit/encrypt/orders."""
    path_hash = _hash(settings, _api_paths(settings, path)[0])
    click.echo(to_json({"hash": path_hash}) if as_json else path_hash)


# --- tail ---


@audit.command("tail")
@click.option(
    "-n",
    "count",
    default=10,
    show_default=True,
    type=click.IntRange(min=0),
    help="The number of records to print.",
)
@click.option("-f", "--follow", is_flag=True, help="Print new records as they arrive, until interrupted.")
@click.option(
    "--path", metavar="PATH", help="Show only records for PATH, such as secret/app/db or forge/app."
)
@click.option("--trail", type=click.Choice(TRAILS), help="Show only records from this audit trail.")
@json_option
@click.pass_obj
def tail(
    settings: GlobalOptions, count: int, follow: bool, path: str | None, trail: str | None, as_json: bool
) -> None:
    """Print this host's newest records as lines of JSON, the newest last."""
    top = _own_trails(settings)
    trails = {
        directory_of(top, name): trail_files
        for name, trail_files in _files(top).items()
        if trail in (None, name)
    }
    needles = [b""]  # which each line contains
    if path:
        needles = [f'"path":{json.dumps(shown)}'.encode() for shown in _shown_as(settings, path)]

    def is_wanted(line: bytes) -> bool:
        return any(needle in line for needle in needles)

    with failures():
        newest = []
        ends = {}  # by a trail's directory: the file and the offset up to which it was read
        for directory, trail_files in trails.items():
            lines, ends[directory] = _last_lines(directory, trail_files, count, is_wanted)
            newest.append(lines)
        by_time = heapq.merge(*newest, key=lambda line: line.partition(b'"time":')[2])
        print_bytes(deque(by_time, maxlen=count))
        flush()
        while follow:
            former_ends = ends
            ends = {directory: _follow(directory, *end, is_wanted) for directory, end in former_ends.items()}
            if ends == former_ends:
                time.sleep(_LOOK_S)


def _last_lines(
    directory: Path, trail_files: Sequence[Path], count: int, is_wanted: Callable[[bytes], bool]
) -> tuple[list[bytes], tuple[Path, int]]:
    """Returns the last `count` wanted lines of a trail, and the file and offset at which the trail ends."""
    matching: list[bytes] = []
    end = directory, 0  # for a trail without files; the directory sorts before its later ones
    for file in reversed(trail_files):
        lines = _whole_lines(file, 0)
        if file == trail_files[-1]:
            end = file, sum(map(len, lines))
        matching[:0] = deque(filter(is_wanted, lines), maxlen=count - len(matching))
        if len(matching) == count:
            break
    return matching, end


def _whole_lines(file: Path, offset: int) -> list[bytes]:
    """Returns the lines of `file` from `offset` on, without a last line that is still being written."""
    with file.open("rb") as opened:
        opened.seek(offset)
        return [line for line in opened.read().splitlines(keepends=True) if line.endswith(b"\n")]


def _follow(directory: Path, file: Path, end: int, is_wanted: Callable[[bytes], bool]) -> tuple[Path, int]:
    """Prints the records of `file` after `end`, and returns where to go on."""
    # This comes first: once a newer file exists, this one is complete, so the read below misses no line.
    newer = [other for other in files(directory) if other > file]
    lines = _whole_lines(file, end) if presence.is_file(file) else []
    print_bytes(filter(is_wanted, lines))
    flush()
    return (newer[0], 0) if newer else (file, end + sum(map(len, lines)))


# --- search ---


def _as_in_records(ctx: click.Context, param: click.Parameter, time_ns: int | None) -> str:
    if time_ns is None:
        return ""
    return format_time(time_ns, decimals=6)


@declare(Property.BY_LOGIN)
@audit.command(
    "search",
    epilog="""\b
Examples:
  aspen audit search ann
  aspen audit search secret/app/db
  aspen audit search approle:ci --since 2026-03-01 --until 2026-04-01 -n 0 --json

\b
With --json: one record a line, with "member" and "trail".
If a member does not answer, its records come from the others' copies, and the exit code is 1.
""",
)
@click.argument("name", default="")
@click.option(
    "-n",
    "count",
    default=100,
    show_default=True,
    type=click.IntRange(0, 10**9),
    help="Print at most this many records; 0 prints all.",
)
@click.option(
    "--since",
    type=Moment(Edge.SINCE, ages=RETENTION),
    callback=_as_in_records,
    help="Show records since this time, such as 7d, today or 2026-03-01.",
)
@click.option(
    "--until",
    type=Moment(Edge.BEFORE, ages=RETENTION),
    callback=_as_in_records,
    help="Show records before this time.",
)
@json_option
@click.pass_obj
def search(settings: GlobalOptions, name: str, count: int, since: str, until: str, as_json: bool) -> None:
    """Print what NAME has done on all members, and what was done to them, the newest last.

    NAME is an entity, also a deleted one, a login such as userpass:ann, a local user, a @group, a client
    mount or a token's accessor. It can also be a path, such as secret/app/db, secret/app/ or forge/app. An
    unknown name is an error. Without NAME, everybody's records are printed.

    The table joins repeated reads into one line, and the steps of an act into one that says it in words. For
    a path, or with --since, it has each caller's newest line, however old. With -n 0 or --json, the records
    are printed as they are stored.
    """
    is_overview = count > 0 and not as_json
    wanted = {"name": name, "since": since, "until": until, "join": is_overview, "each_caller": is_overview}
    one_more = count + 1 if count else 0  # which shows whether there are older records
    answer = report(settings, "audit.search", count=one_more, as_target=True, **wanted)
    all_records = [json.loads(text) for page in answer.items for text in page or ()]
    all_records.sort(key=lambda record: (record["time"], record["record"]))
    records = newest_of_each(all_records, count) if is_overview else all_records[-count:]
    if as_json:
        for record in records:
            print_json(record)
    else:
        head = "TIME", "MEMBER", "WHO", "ACT", "PATH", "RESULT", "DETAILS"
        acts = _acts(records, answer.result) if is_overview else [_as_stored(record) for record in records]
        labels = people_labels(answer.result)
        print_table(head, [_row(act, labels) for act in acts], empty="no records")
    flush()
    for note in answer.result.get("notes", ()):
        click.echo(f"aspen: {escape_text(note)}", err=True)
    if len(all_records) > len(records):
        shown = set(map(id, records))
        left_out = next(record["time"] for record in reversed(all_records) if id(record) not in shown)
        click.echo(f"aspen: there are older records too, up to {left_out[:19]}Z; -n 0 prints all", err=True)
    elif not as_json and (sentence := looks_back(answer.result)):
        click.echo(f"aspen: {sentence}", err=True)
    _report_unread_members(answer.result)


def _report_unread_members(result: Mapping[str, Any]) -> None:
    """Raises Failure if a member has not answered a search."""
    if missing := result["missing"]:
        causes = "; ".join(f"{member}: {cause}" for member, cause in sorted(missing.items()))
        raise Failure(
            f"the records of some members are missing ({causes})",
            advice="run `aspen audit tail` on those members",
        )


def _acts(records: Sequence[Mapping[str, Any]], result: Mapping[str, Any]) -> list[JoinedAct]:
    """Returns the acts in the records of a search, the newest last."""
    names = result["names"]
    acts = joined_acts(records, lambda id_: names.get(id_, ""))
    return sorted(acts, key=lambda act: (act.headline["time"], act.headline["record"]))


def _as_stored(record: Mapping[str, Any]) -> JoinedAct:
    return JoinedAct([record], [record], "")


def _row(act: JoinedAct, known_as: Mapping[str, str]) -> Sequence[str]:
    record = act.headline
    if is_for_person():
        # Each member has named its own uids, since it may number its accounts differently.
        cells = summary(record, known_as, record.get("account", ""), record.get("login", ""), act.words)
        cells = cells._replace(details=with_local_times(cells.details))
    else:
        cells = summary(record, known_as, words=act.words)
    limit = (
        0 if len(act.reported) > 1 else _CELL_CHARS_MAX
    )  # long sentences must not push another out of the row
    return [escape_bytes(cell.encode(errors="replace"), limit=limit) for cell in cells]


# --- verify ---

_TRAIL_SUFFIXES: Final = (".jsonl", WAITING, CONDENSED)  # the file of an audit device must end in .log


@audit.command(
    "verify",
    epilog="""\b
Examples:
  aspen audit verify
  aspen audit verify /backup/0000000000000001.jsonl
  aspen audit verify /var/log/aspen-audit.log.1 /var/log/aspen-audit.log

\b
With --json: {"whole", "records", "compared", "notes", "findings": [{"file", "line", "text"}]}
""",
)
@click.argument("file", nargs=-1, type=click.Path(path_type=Path), metavar="[FILE]...")
@json_option
@click.pass_obj
def verify(settings: GlobalOptions, file: Sequence[Path], as_json: bool) -> None:
    """Find records that were changed, or are missing.

    Without FILE: all trails of this host, also against the state in the daemon and the cluster's log,
    so that a missing end is found too. With FILE: copies of one trail's files, or one member's files for a
    collector, anywhere, the oldest first. Condensed files have a chain of their own, which is checked in the
    same way.

    This host's copies of other members' trails are checked for changes too. What they lack is only a note.
    """
    top = Path() if file else _own_trails(settings)
    heads = None if file else _heads(settings)
    check = _Verification()
    with failures():
        if not file:
            _verify_host(settings, check, top, heads)
        elif all(path.suffix in _TRAIL_SUFFIXES for path in file):
            check.chain(file, {}, top)
        else:
            check.device(file)
    records = check.records
    findings = check.findings
    if as_json:
        print_json(
            {
                "whole": not findings,
                "records": records,
                "compared": heads is not None,
                "notes": check.notes,
                "findings": findings,
            }
        )
    else:
        _print(findings, records, is_compared=heads is not None or bool(file))
        for note in check.notes:
            click.echo(f"aspen: {escape_bytes(note.encode(errors='replace'))}", err=True)
    if findings:
        raise SystemExit(EXIT_REFUSED)


def _verify_host(
    settings: GlobalOptions, check: _Verification, top: Path, heads: Mapping[str, Mapping[str, Any]] | None
) -> None:
    """Verifies this host's own trails, and then its copies of the other members' trails."""
    replicas = replica_files.replicas(top).values()
    for trail, paths in _files(top, may_be_empty=bool(replicas)).items():
        check.trail(directory_of(top, trail), paths, (heads or {}).get(trail, {}))
    published = _copy_heads(settings) if replicas and heads else {}
    for replica, trail in product(replicas, TRAILS):
        link = ChainLink(*published.get(replica.name, {}).get(trail, ()))
        check.copy(directory_of(replica, trail), link)


class _Verification:
    """Verifies chains, and collects what `verify` prints. A `head` is a part of the result of `_heads`."""

    def __init__(self) -> None:
        self.records = 0
        self.findings: list[dict[str, Any]] = []
        self.notes: list[str] = []

    def trail(self, directory: Path, paths: Sequence[Path], head: Mapping[str, Any]) -> None:
        self.chain(paths, head, directory)
        waiting = numbered(directory, WAITING)
        for path in waiting:
            with suppress(FileNotFoundError):  # it has just been condensed
                self.chain([path], {}, directory)
        condensed = condensed_files(directory)
        self.chain(condensed, head.get("condensed", {}), directory / FOLDER)
        oldest = next(iter([*condensed, *waiting, *paths]), None)
        if oldest is not None and oldest.stem.isdecimal() and int(oldest.stem) > 1:
            self.notes.append(f"{directory}: the records before number {int(oldest.stem)} are no longer kept")
        if condensed and (origin := origin_of(condensed[0])):
            self.notes.append(f"{directory}: its condensed files look back to {origin.time[:19]}Z")

    def chain(self, paths: Sequence[Path], head: Mapping[str, Any], directory: Path) -> None:
        verifier = ChainVerifier(ChainLink(*link) for link in head.get("links", ()))
        if head and paths and int(paths[0].stem) > (first := head["first"]):
            self._add(paths[0], [ChainFinding(0, f"the files before it are missing, from record {first} on")])
        for path in paths:
            with path.open("rb") as opened:
                self._add(path, verifier.read(_cut_lines(opened)))
            if path.suffix == CONDENSED:
                self._add_defects_of_source(path)
        self._add(paths[-1] if paths else directory, verifier.end())
        self.records += verifier.records

    def device(self, paths: Sequence[Path]) -> None:
        """Verifies the files of an audit device, to which one member has copied all its trails."""
        verifier = DeviceVerifier()
        for path in paths:
            with path.open("rb") as opened:
                self._add(path, verifier.read(_cut_lines(opened)))
        self.records += verifier.records
        for trail, first in verifier.first_records.items():
            if first > 1:  # its hash depends on the record before it
                self.notes.append(f"trail {trail} begins here with record {first}, and is checked after that")

    def copy(self, directory: Path, published: ChainLink) -> None:
        """Verifies the copy of another member's trail. Only a change is a finding, since a copy may lag."""
        last = ChainLink()
        missing = []
        for path in reversed(searched_files(directory)):
            with suppress(FileNotFoundError):  # it has just been condensed or trimmed
                first = int(path.stem)
                follows_last = first == last.record + 1
                end = self._copied_file(path, published, last if follows_last else None)
                missing.append(range(last.record + 1, first))
                last = end or last
        missing.append(range(last.record + 1, published.record + 1))
        self.notes += [
            f"{directory}: this copy lacks records {gap[0]} to {gap[-1]}" for gap in missing if gap
        ]
        for path in replica_files.diverged_files(directory):
            self.notes.append(f"{path}: its member was rewound or edited, and now has different records")

    def _copied_file(self, path: Path, published: ChainLink, after: ChainLink | None) -> ChainLink | None:
        """Verifies one file of a copy, which follows `after`. Returns its last link of the source's chain."""
        is_condensed = path.suffix == CONDENSED
        verifier = ChainVerifier() if is_condensed else ChainVerifier([published], after)
        with path.open("rb") as opened:
            # A pull may be writing the last line.
            self._add(path, verifier.read(line for line in _cut_lines(opened) if line.endswith(b"\n")))
        if not is_condensed:
            return verifier.last
        if (origin := origin_of(path)) is None:
            return None
        # A gap before this file was recorded as a defect, and is none in a copy.
        before = int(path.stem) - 1
        self._add_defects_of_source(path, harmless=(f" {before} is missing", f" {before} are missing"))
        return ChainLink(origin.source_record, bytes.fromhex(origin.source_chain))

    def _add_defects_of_source(self, path: Path, harmless: tuple[str, ...] = ()) -> None:
        """Reports the defects that a file had before it was condensed, unless they end like `harmless`.

        Nobody can mend these, and the file may stay for years, so after `_DEFECT_DAYS` they are only notes.
        """
        if (origin := origin_of(path)) is None:
            return
        defects = [defect for defect in origin.defects if not str(defect).endswith(harmless)]
        texts = [f"before it was condensed: {defect!a}" for defect in defects]
        if time.time() - origin.condensed_s < _DEFECT_DAYS * 86_400:
            self._add(path, [ChainFinding(0, text) for text in texts])
        else:
            self.notes += [f"{path}: {text}" for text in texts]

    def _add(self, file: Path, findings: Iterable[ChainFinding]) -> None:
        self.findings += ({"file": str(file), "line": line, "text": text} for line, text in findings)


def _cut_lines(opened: BinaryIO) -> Iterator[bytes]:
    """Yields the lines of a file, but only the start of one that is too long for a record."""
    while line := opened.readline(_LINE_BYTES_MAX):
        yield line
        while line and not line.endswith(b"\n"):
            line = opened.readline(_LINE_BYTES_MAX)


def _heads(settings: GlobalOptions) -> Mapping[str, Mapping[str, Any]] | None:
    """Returns for each trail the number of its `first` record and the `links` that it must contain.

    Returns None if the daemon is unreachable.
    """
    try:
        with settings.client() as client:
            answer = client.call("audit.heads").result
    except errors.AspenError:
        return None
    return {SECRETS: answer, **answer.get("trails", {})}


def _copy_heads(settings: GlobalOptions) -> Mapping[str, Mapping[str, Any]]:
    """Returns the result of `audit.copy_heads`, or nothing if no daemon answers."""
    with suppress(errors.AspenError), settings.client() as client:
        return dict(client.call("audit.copy_heads").result)
    return {}


def _print(findings: Sequence[dict[str, Any]], records: int, *, is_compared: bool) -> None:
    for finding in findings[:_FINDINGS_MAX]:
        where = f"{finding['file']}:{finding['line']}" if finding["line"] else finding["file"]
        click.echo(f"{where}: {finding['text']}")
    if len(findings) > _FINDINGS_MAX:
        click.echo(f"and {len(findings) - _FINDINGS_MAX} more")
    if not findings:
        click.echo(f"{records} records: none was changed, none is missing")
    if not is_compared:
        click.echo("aspen: no daemon answers, so records missing at either end would go unnoticed", err=True)
