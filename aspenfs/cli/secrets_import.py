"""`aspen secrets import`: takes over what somebody has in Vault or OpenBao.

Belongs here: what there is to import, progress, the summary. Not here: the other system's API
(`secrets_source.py`), what happens to each secret (`secrets_taking.py`).
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.cli.aspen import Settings
from aspenfs.cli.kv import json_option
from aspenfs.cli.output import EXIT_REFUSED, Failure, failures, print_json
from aspenfs.cli.reporter import Reporter
from aspenfs.cli.secrets_source import CONNECTIONS_MAX, Refused, Source, printable, read_token
from aspenfs.cli.secrets_taking import (
    DIFFERS,
    FAILED,
    IMPORTED,
    LEFT_OUT,
    OUTCOMES,
    UNCHANGED,
    Here,
    Result,
    Taking,
)

_ADVICE: Final = "the token needs to read sys/mounts, sys/policies and the mounts; or name the mounts"
_AT_ONCE: Final = 1_000  # given to the threads together: Ctrl-C waits for few
_OWN: Final = ("system", "identity", "cubbyhole", "ns_system", "ns_identity", "ns_cubbyhole")  # of each Vault
_ENDS: Final = (errors.Unreachable, errors.Sealed, errors.NoQuorum, errors.NoSpace)  # others: of one secret


class Import:
    """One run. `notes`: what needs a person."""

    def __init__(self, there: Source, taking: Taking, reporter: Reporter) -> None:
        self._there, self._taking, self._reporter = there, taking, reporter
        self.counts: dict[str, Counter[str]] = {}
        self.notes: list[dict[str, str]] = []

    def run(self, mounts: Sequence[str]) -> None:
        """Those mounts, or everything."""
        if not mounts:
            self._each("policies", "", self._policies(), self._taking.policy)
        for path, mount in self._mounts(mounts):
            self._mount(path, mount)

    def _mount(self, path: str, mount: Mapping[str, Any]) -> None:
        kind, taking, there = mount.get("type"), self._taking, self._there
        if kind == "keys":
            return  # another aspenfs: these are keys of its kv/
        if kind not in ("kv", "generic", "transit"):
            self._note("mounts", path, Result(LEFT_OUT, f"of type {kind}"))
            return
        kind = "transit" if kind == "transit" else "kv"
        taken = self._try(taking.mount, path, kind, str(mount.get("description") or ""))
        self._note("mounts", path, taken)
        if taken.outcome == FAILED:
            return
        prefix = f"{path}/"
        if kind == "transit":
            self._each("keys", prefix, there.names(f"{path}/keys"), partial(taking.key, path))
        elif (mount.get("options") or {}).get("version") == "2":
            self._note("settings", path, self._try(taking.settings, path))
            self._each("secrets", prefix, self._walk(f"{path}/metadata/"), partial(taking.secret, path))
        else:
            self._each("secrets", prefix, self._walk(prefix), partial(taking.plain_secret, path))

    def _policies(self) -> Sequence[str]:
        """But for those that each system has of its own."""
        return [name for name in self._there.names("sys/policies/acl") if name not in ("root", "default")]

    def _mounts(self, wanted: Sequence[str]) -> Iterator[tuple[str, Any]]:
        if wanted:
            for name in wanted:
                path = name.strip("/")
                found = self._there.object(f"sys/internal/ui/mounts/{path}")
                if str(found.get("path", "")).strip("/") != path:
                    raise Failure(f"{path} is no mount there, but lies in {found.get('path')}")
                yield path, found
            return
        for path, mount in sorted(self._there.object("sys/mounts").items()):
            if isinstance(mount, dict) and mount.get("type") not in _OWN:
                yield path.strip("/"), mount

    def _walk(self, start: str) -> Iterator[str]:
        """All secrets, without `start`."""
        directories = [""]
        while directories:
            directory = directories.pop()
            try:
                names = self._there.names(start + directory)
            except Refused as refused:
                self._note("secrets", start + directory, Result(FAILED, f"cannot be listed: {refused}"))
                continue
            for name in names:
                if name.endswith("/"):
                    directories.append(directory + name)
                else:
                    yield directory + name

    def _each(self, kind: str, prefix: str, names: Sequence[str] | Iterator[str],
              take: Callable[[str], Result]) -> None:  # fmt: skip
        """Some at once: each waits for two systems."""
        done, waiting = 0, iter(names)
        with ThreadPoolExecutor(CONNECTIONS_MAX) as pool:
            while page := list(islice(waiting, _AT_ONCE)):
                futures = {pool.submit(self._try, take, name): name for name in page}
                try:
                    for future in as_completed(futures):
                        self._note(kind, prefix + futures[future], future.result())
                        done += 1
                        self._reporter.say(f"{kind} of {prefix}" if prefix else kind, detail=str(done))
                except BaseException:
                    pool.shutdown(cancel_futures=True)
                    raise

    def _try(self, take: Callable[..., Result], *names: str) -> Result:
        """What is wrong with one secret does not keep the others from coming."""
        try:
            return take(*names)
        except _ENDS:
            raise
        except Refused as refused:
            return Result(FAILED, f"there: {refused}")
        except errors.AspenError as error:
            return Result(FAILED, str(error) or type(error).__name__)
        except (KeyError, TypeError, ValueError, OverflowError, RecursionError) as error:
            # Not its text, which may show a value.
            return Result(FAILED, f"the answer cannot be taken over ({type(error).__name__})")

    def _note(self, kind: str, path: str, result: Result) -> None:
        self.counts.setdefault(kind, Counter())[result.outcome] += 1
        if result.outcome not in (IMPORTED, UNCHANGED):
            self.notes.append({"path": path, "outcome": result.outcome, "reason": result.reason})

    @property
    def is_complete(self) -> bool:
        return not any(count[outcome] for count in self.counts.values() for outcome in (DIFFERS, FAILED))


@click.command("import")
@click.argument("address")
@click.argument("mounts", nargs=-1, metavar="[MOUNT]...")
@click.option("--token-file", metavar="FILE", help="With the token; - for standard input. Default: "
              "$VAULT_TOKEN, ~/.vault-token, or it is asked for.")  # fmt: skip
@click.option("--ca", metavar="FILE", type=click.Path(exists=True, dir_okay=False),
              help="Certificates (PEM) that vouch for ADDRESS. Default: those of this host.")  # fmt: skip
@click.option("--overwrite", is_flag=True, help="Replace what differs here.")
@click.option("--dry-run", is_flag=True, help="Write nothing; say what would be done.")
@json_option
@click.pass_obj
def import_(settings: Settings, address: str, mounts: Sequence[str], token_file: str | None, ca: str | None,
            overwrite: bool, dry_run: bool, as_json: bool) -> None:  # fmt: skip
    """Take over what the Vault or OpenBao at ADDRESS has.

    Secrets come with all their versions, their times and settings, transit keys that may be exported with all
    versions, and policies as they are written. Nothing is changed there. With MOUNT only those mounts come,
    and no policies.

    It can be interrupted and started again: what is here already stays. What differs here is reported, and
    replaced only with --overwrite. Exit code 1 if anything differs or failed.
    """
    with failures(), Reporter(quiet=as_json) as reporter, closing(Here(settings.client)) as here:
        there = Source(address, read_token(token_file), ca)
        taking = Taking(there, here, overwrites=overwrite, looks_only=dry_run)
        run = Import(there, taking, reporter)
        try:
            run.run(mounts)
        except Refused as refused:
            raise Failure(f"{there.address}: {refused}", advice=_ADVICE) from None
        except Failure as failure:  # made by a thread, which does not know of --json
            raise Failure(failure.message, advice=failure.advice, name=failure.name) from None
        except KeyboardInterrupt:
            click.echo("aspen: interrupted; the same command goes on from here", err=True)
            raise
    if as_json:
        print_json({"dry_run": dry_run, **run.counts, "notes": run.notes})
    else:
        _show(run, dry_run)
    if not run.is_complete:
        sys.exit(EXIT_REFUSED)


def _show(run: Import, dry_run: bool) -> None:
    for note in run.notes:
        click.echo(f"{note['outcome']:<11}  {printable(note['path'])}: {printable(note['reason'])}")
    for kind, count in run.counts.items():
        told = ", ".join(f"{count[outcome]} {outcome}" for outcome in OUTCOMES if count[outcome])
        click.echo(f"{kind}: {told}")
    if dry_run:
        click.echo("nothing was written: --dry-run")
    elif any(count[DIFFERS] for count in run.counts.values()):
        click.echo("what differs was left as it is here; --overwrite replaces it")
