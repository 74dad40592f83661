"""`aspen audit`: shows the accesses to secrets on this host, and verifies the audit trail.

`tail` and `verify` read the files directly and need no daemon. The daemon is needed only to hash a path and
to report where the trail should end.
"""

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.access.cli.requests import ask
from aspenfs.access.core.audit.chain import ChainFinding, ChainLink, ChainVerifier
from aspenfs.access.service.audit.trail import DIRECTORY, files
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import (
    EXIT_CODES_HELP,
    EXIT_REFUSED,
    Failure,
    failures,
    flush,
    print_bytes,
    print_json,
)

_LOOK_S: Final = 0.25  # between two looks for new records
_FINDINGS_MAX: Final = 100
_IN_CLEAR: Final = ("sys/init", "sys/unseal", "sys/rekey/undo")  # recorded without the key for hashes
_KINDS: Final = ("data", "metadata", "subkeys", "delete", "undelete", "destroy")  # of paths of one secret


@click.group(
    epilog=f"""\b
Try:
  aspen audit tail -f                       each access as it happens
  aspen audit tail --path secret/app/db     who has read or written this secret
  aspen audit tail -n 1000 | jq -r 'select(.result != "ok") | [.time, .uid, .command, .result] | @tsv'
  aspen audit verify                        whether a record was changed or is missing

{EXIT_CODES_HELP}"""
)
def audit() -> None:
    """Who has read and written secrets on this host: one line of JSON for each access."""


def _files(directory: Path) -> Sequence[Path]:
    with failures():
        next(directory.iterdir(), None)  # says what is wrong with it, unlike `glob`
        found = files(directory)
    if not found:
        raise Failure(f"there is no audit trail in {directory}")
    return found


# --- paths ---


def _api_paths(settings: GlobalOptions, path: str) -> Sequence[str]:
    """Returns the API paths that `path` may stand for, the likeliest first. A KV version 2 secret has
    several.
    """
    path = path.strip("/")
    mount = ask(settings, "read", f"sys/internal/ui/mounts/{path}")["data"] if path[:4] != "sys/" else {}
    top, below = mount.get("path", ""), path[len(mount.get("path", "")) :]
    if mount.get("type") != "kv" or mount["options"]["version"] == "1" or not below:
        return [path]
    of_secret = [f"{top}{kind}/{below}" for kind in _KINDS]
    # secret/data/db is a path of the API, but may also be the name of a secret.
    return [path, *of_secret] if below == "config" or below.split("/")[0] in _KINDS else of_secret


def _hash(settings: GlobalOptions, path: str) -> str:
    if path in _IN_CLEAR:
        return path
    return str(ask(settings, "update", "sys/audit-hash/file", {"input": path})["data"]["hash"])


@audit.command("hash")
@click.argument("path")
@click.pass_obj
def hash_(settings: GlobalOptions, path: str) -> None:
    """Print what the trail shows in place of PATH, such as secret/app/db or transit/encrypt/orders."""
    click.echo(_hash(settings, _api_paths(settings, path)[0]))


# --- tail ---


@audit.command("tail")
@click.option(
    "-n", "count", default=10, show_default=True, type=click.IntRange(min=0), help="How many records."
)
@click.option("-f", "--follow", is_flag=True, help="Go on with those that come, until interrupted.")
@click.option("--path", metavar="PATH", help="Only those of this secret, such as secret/app/db.")
@click.pass_obj
def tail(settings: GlobalOptions, count: int, follow: bool, path: str | None) -> None:
    """Print the newest records, the newest last."""
    directory = settings.directory.path / DIRECTORY
    found = _files(directory)
    wanted = [_hash(settings, one).encode() for one in _api_paths(settings, path)] if path else [b""]

    def is_wanted(line: bytes) -> bool:
        return any(each in line for each in wanted)

    with failures():
        kept: list[bytes] = []
        end = 0  # of what was read of the last file
        for file in reversed(found):
            lines = _whole_lines(file, 0)
            if file == found[-1]:
                end = sum(map(len, lines))
            kept[:0] = deque(filter(is_wanted, lines), maxlen=count - len(kept))
            if len(kept) == count:
                break
        print_bytes(kept)
        flush()
        if follow:
            _follow(directory, found[-1], end, is_wanted)


def _whole_lines(file: Path, offset: int) -> list[bytes]:
    """Returns the lines of `file` from `offset` on, without a last line that is still being written."""
    with file.open("rb") as opened:
        opened.seek(offset)
        return [line for line in opened.read().splitlines(keepends=True) if line.endswith(b"\n")]


def _follow(directory: Path, file: Path, end: int, is_wanted: Callable[[bytes], bool]) -> None:
    while True:
        newer = [other for other in files(directory) if other > file]  # before the last look at this one
        lines = _whole_lines(file, end)
        if lines:
            end += sum(map(len, lines))
            print_bytes(filter(is_wanted, lines))
            flush()
        elif newer:
            file, end = newer[0], 0
        else:
            time.sleep(_LOOK_S)


# --- verify ---


@audit.command(
    "verify",
    epilog="""\b
Examples:
  aspen audit verify
  aspen audit verify /backup/0000000000000001.jsonl

\b
With --json: {"whole", "records", "compared", "findings": [{"file", "line", "text"}]}
""",
)
@click.argument("file", nargs=-1, type=click.Path(path_type=Path), metavar="[FILE]...")
@json_option
@click.pass_obj
def verify(settings: GlobalOptions, file: Sequence[Path], as_json: bool) -> None:
    """Find records that were changed, or are missing.

    Without FILE: the whole trail of this host, also against what the daemon and the cluster's log know of it,
    so that a missing end is found too. With FILE: copies of its files, anywhere, the oldest first.
    """
    heads = None if file else _heads(settings)
    first, links = heads if heads is not None else (0, ())
    paths = file or _files(settings.directory.path / DIRECTORY)
    verifier, findings = ChainVerifier(links), list[dict[str, Any]]()

    def find(file: Path, found: Iterable[ChainFinding]) -> None:
        findings.extend({"file": str(file), "line": line, "text": text} for line, text in found)

    with failures():
        if heads is not None and int(paths[0].stem) > first:
            find(paths[0], [ChainFinding(0, f"the files before it are missing, from record {first} on")])
        for path in paths:
            with path.open("rb") as opened:
                find(path, verifier.read(opened))
        find(paths[-1], verifier.end())
    if as_json:
        print_json(
            {
                "whole": not findings,
                "records": verifier.records,
                "compared": heads is not None,
                "findings": findings,
            }
        )
    else:
        _print(findings, verifier.records, is_compared=heads is not None or bool(file))
    if findings:
        raise SystemExit(EXIT_REFUSED)


def _heads(settings: GlobalOptions) -> tuple[int, Sequence[ChainLink]] | None:
    """Returns the number of the oldest record and the links that the trail must contain; None if the daemon
    is unreachable.
    """
    try:
        with settings.client() as client:
            answer = client.call("audit.heads").result
    except errors.AspenError:
        return None
    return answer["first"], [ChainLink(*link) for link in answer["links"]]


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
