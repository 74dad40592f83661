"""`aspen secrets import`: takes over what somebody has in Vault or OpenBao.

Belongs here: what there is to import, progress, the summary. Not here: the other system's API
(`secrets_source.py`), what happens to each secret (`secrets_taking.py`), which policies may come
(`secrets_rights.py`), what never comes (`secrets_remains.py`).
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing
from functools import cache, partial
from itertools import islice
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.cli.aspen import Settings
from aspenfs.cli.kv import json_option
from aspenfs.cli.output import EXIT_REFUSED, Failure, failures, print_json
from aspenfs.cli.reporter import Reporter
from aspenfs.cli.secrets_remains import SENTINEL, left_behind
from aspenfs.cli.secrets_rights import DEFAULT, Foreign, Rights, names_mount, reaches_by_wildcard
from aspenfs.cli.secrets_source import CONNECTIONS_MAX, Refused, Source, printable, read_token
from aspenfs.cli.secrets_taking import (
    DIFFERS,
    FAILED,
    IMPORTED,
    LEFT_OUT,
    OUTCOMES,
    UNCHANGED,
    Here,
    Place,
    Result,
    Taking,
    kind_of,
)

_ADVICE: Final = "the token needs to read sys/mounts, sys/policies and the mounts; or name the mounts"
_AT_ONCE: Final = 1_000  # given to the threads together: Ctrl-C waits for few
_OWN: Final = ("system", "identity", "cubbyhole", "ns_system", "ns_identity", "ns_cubbyhole")  # of each Vault
_ENDS: Final = (errors.Unreachable, errors.Sealed, errors.NoQuorum, errors.NoSpace)  # others: of one secret


class Import:
    """One run. `notes`: what needs a person. `left_behind`: what else has not come over. `renames`: the paths
    that mounts get here."""

    def __init__(self, there: Source, here: Here, taking: Taking, reporter: Reporter,
                 renames: Mapping[str, str]) -> None:  # fmt: skip
        self._there, self._here, self._taking, self._reporter = there, here, taking, reporter
        self._renames, self._policies_here = renames, cache(here.policies)
        self._rights: Rights | None = None
        self.counts: dict[str, Counter[str]] = {}
        self.notes: list[dict[str, str]] = []
        self.left_behind: list[dict[str, str]] = []

    def run(self, wanted: Sequence[str]) -> None:
        """Those mounts, or everything. Mounts are made empty, then the policies come, then the secrets: so a
        secret is never here without the rules that guard it."""
        mounts = dict(self._mounts(wanted))
        if unknown := sorted(self._renames.keys() - mounts.keys()):
            raise Failure(f"--rename: {unknown[0]} is not among the mounts that are imported")
        if taken := sorted(mounts.keys() & self._renames.values()):
            raise Failure(f"--rename: {taken[0]} is the path of another mount there")
        theirs = {} if wanted else self._read_policies()
        made = [path for path, mount in mounts.items() if self._make(path, mount, theirs)]
        if not wanted:
            remains = left_behind(self._there)
            self.left_behind += [{"path": path, "reason": reason} for path, reason in remains.items()]
            if any(path in remains for path in SENTINEL):
                theirs = {name: _under_sentinel(name, policy) for name, policy in theirs.items()}
            self._write_policies(theirs, mounts)
        for path in made:
            self._fill(Place(path, self._renames.get(path, path)), kind_of(mounts[path]))

    # --- mounts ---

    def _make(self, path: str, mount: Mapping[str, Any], theirs: Mapping[str, Foreign]) -> bool:
        """Returns whether the mount is here now."""
        kind = kind_of(mount)
        if kind == "keys":  # of another aspenfs
            self.left_behind.append({"path": path, "reason": "the keys of kv/"})
            return False
        if kind not in ("kv-v1", "kv-v2", "transit"):
            self._note("mounts", path, Result(LEFT_OUT, f"of type {kind}"))
            return False
        taken = self._try(partial(self._take_mount, mount, theirs), path)
        self._note("mounts", path, taken)
        return taken.outcome != FAILED

    def _take_mount(self, mount: Mapping[str, Any], theirs: Mapping[str, Foreign], path: str) -> Result:
        target = self._renames.get(path, path)
        if target != path:
            texts = self._policies_here()
            wide = [name for name, text in texts.items() if reaches_by_wildcard(text, target)]
            if wide and any(names_mount(text, path) for text in texts.values()):
                return Result(
                    FAILED, f"the policy {wide[0]} here would reach {target}/ past the rules for {path}/"
                )
        # `init` makes secret/ as version 2, and older Vaults have it as version 1.
        replaces = (
            kind_of(mount) == "kv-v1"
            and self._taking.is_unused(target)
            and not any(
                names_mount(text, target) and (name not in theirs or theirs[name].text != text)
                for name, text in self._policies_here().items()
            )
        )
        return self._taking.mount(target, mount, replaces=replaces)

    def _fill(self, mount: Place, kind: str) -> None:
        taking, prefix = self._taking, f"{mount.there}/"
        if kind == "transit":
            self._note("settings", mount.there, self._try(partial(taking.transit_settings, mount)))
            self._each("keys", prefix, self._there.names(f"{prefix}keys"), partial(taking.key, mount))
        elif kind == "kv-v2":
            self._note("settings", mount.there, self._try(partial(taking.settings, mount)))
            take = partial(self._secret, mount, "data/", taking.secret)
            self._each("secrets", prefix, self._walk(f"{prefix}metadata/"), take)
        else:
            self._each(
                "secrets", prefix, self._walk(prefix), partial(self._secret, mount, "", taking.plain_secret)
            )

    def _secret(self, mount: Place, below: str, take: Callable[[Place, str], Result], name: str) -> Result:
        path = f"{mount.here}/{below}{name}"
        policy = self._rights.exposer(path) if self._rights and mount.here == mount.there else ""
        if policy and not self._taking.has(mount, path):
            return Result(
                FAILED, f"the policy {policy} differs, and would let more people read it here than there"
            )
        return take(mount, name)

    # --- policies ---

    def _read_policies(self) -> Mapping[str, Foreign]:
        def read(name: str) -> Foreign | None:
            try:
                return Foreign.read(str(self._there.object(f"sys/policies/acl/{name}")["policy"]))
            except Refused as refused:
                return Foreign.unread(f"there: {refused}") if refused.status != 404 else None
            except KeyError:
                return Foreign.unread("the answer has no text")

        names = [name for name in self._there.names("sys/policies/acl") if name != "root"]
        self._reporter.say("policies")
        with ThreadPoolExecutor(CONNECTIONS_MAX) as pool:
            found = zip(names, pool.map(read, names), strict=True)
            return {name.strip().lower(): policy for name, policy in found if policy is not None}

    def _write_policies(self, theirs: Mapping[str, Foreign], mounts: Mapping[str, Any]) -> None:
        unlike = {path: self._taking.obstacle(path, kind_of(mount)) for path, mount in mounts.items()}
        for path, target in self._renames.items():
            unlike |= {target: f"is the mount {path}/ there", path: f"is {target}/ here"}
        self._rights = Rights(
            theirs,
            self._policies_here(),
            cache(self._here.holders),
            {path: cause for path, cause in unlike.items() if cause},
            overwrites=self._taking.overwrites,
            is_from_aspenfs=any(kind_of(mount) == "keys" for mount in mounts.values()),
        )
        for name, result, text in self._rights.steps():
            try:
                if text is not None:
                    self._taking.policy(name, text)
            except (errors.InvalidArgument, errors.TooLarge) as error:  # the others may count on its rules
                raise Failure(
                    f"the policy {printable(name)} cannot be written: {error}",
                    advice="no secret was imported; write that policy by hand, or name the mounts",
                ) from None
            self._note("policies", name, result)

    # --- walking ---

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
        if result.left_behind:
            self.left_behind.append({"path": path, "reason": result.left_behind})

    @property
    def is_complete(self) -> bool:
        return not any(count[outcome] for count in self.counts.values() for outcome in (DIFFERS, FAILED))


def _under_sentinel(name: str, policy: Foreign) -> Foreign:
    if name == DEFAULT or policy.refusal:
        return policy
    return policy._replace(refusal="Sentinel policies may restrict it there")


def _renames(context: click.Context, option: click.Parameter, words: Sequence[str]) -> Mapping[str, str]:
    pairs = [[part.strip("/") for part in word.split("=")] for word in words]
    if any(len(pair) != 2 or not all(pair) for pair in pairs):
        raise click.BadParameter("write MOUNT=NAME, such as keys=vault-keys")
    if len({part for pair in pairs for part in pair}) < 2 * len(pairs):
        raise click.BadParameter("a path comes twice")
    return {pair[0]: pair[1] for pair in pairs}


@click.command("import")
@click.argument("address")
@click.argument("mounts", nargs=-1, metavar="[MOUNT]...")
@click.option("--token-file", metavar="FILE", help="With the token; - for standard input. Default: "
              "$VAULT_TOKEN, ~/.vault-token, or it is asked for.")  # fmt: skip
@click.option("--ca", metavar="FILE", type=click.Path(exists=True, dir_okay=False),
              help="Certificates (PEM) that vouch for ADDRESS. Default: those of this host.")  # fmt: skip
@click.option("--rename", "renames", metavar="MOUNT=NAME", multiple=True, callback=_renames,
              help="Import MOUNT under another path; several times.")  # fmt: skip
@click.option("--overwrite", is_flag=True, help="Replace what differs here.")
@click.option("--dry-run", is_flag=True, help="Write nothing; say what would be done.")
@json_option
@click.pass_obj
def import_(settings: Settings, address: str, mounts: Sequence[str], token_file: str | None, ca: str | None,
            renames: Mapping[str, str], overwrite: bool, dry_run: bool, as_json: bool) -> None:  # fmt: skip
    """Take over what the Vault or OpenBao at ADDRESS has.

    Secrets come with all their versions, their times and settings, transit keys that may be exported with all
    versions, and policies as they are written. Nothing is changed there. With MOUNT only those mounts come,
    and no policies. A policy that would give somebody more rights here than there does not come. The summary
    lists all that is left behind.

    It can be interrupted and started again: what is here already stays. What differs here is reported, and
    replaced only with --overwrite. Exit code 1 if anything differs or failed.
    """
    with failures(), Reporter(quiet=as_json) as reporter, closing(Here(settings.client)) as here:
        there = Source(address, read_token(token_file), ca)
        taking = Taking(there, here, overwrites=overwrite, looks_only=dry_run)
        run = Import(there, here, taking, reporter, renames)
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
        print_json({"dry_run": dry_run, **run.counts, "notes": run.notes, "left_behind": run.left_behind})
    else:
        _show(run, dry_run)
    if not run.is_complete:
        sys.exit(EXIT_REFUSED)


def _show(run: Import, dry_run: bool) -> None:
    for note in (*({"outcome": LEFT_OUT, **left} for left in run.left_behind), *run.notes):
        click.echo(f"{note['outcome']:<11}  {printable(note['path'])}: {printable(note['reason'])}")
    for kind, count in run.counts.items():
        told = ", ".join(f"{count[outcome]} {outcome}" for outcome in OUTCOMES if count[outcome])
        click.echo(f"{kind}: {told}")
    if dry_run:
        click.echo("nothing was written: --dry-run")
    elif any(count[DIFFERS] for count in run.counts.values()):
        click.echo("what differs was left as it is here; --overwrite replaces it")
