"""`aspen secrets import`: finds what to import from Vault or OpenBao, and reports progress and a summary.

`source.py` reads the source, `importer.py` copies each item, `policies.py` decides which policies are safe to
import, and `access.py` brings auth methods, roles and identities. `copies.py` remembers what has come.

In names and in messages, *there* and *theirs* mean the source, and *here* and *ours* mean this cluster.
"""

import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing, nullcontext
from functools import cache, partial
from itertools import islice
from typing import Any, Final

import click

from aspenfs import errors
from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import EXIT_REFUSED, Failure, escape_text, failures, print_json
from aspenfs.console.progress import ProgressReporter
from aspenfs.console.properties import Property, declare
from aspenfs.features.secrets.cli.vault_import.access import AccessImport
from aspenfs.features.secrets.cli.vault_import.copies import Copies
from aspenfs.features.secrets.cli.vault_import.importer import (
    DELETED,
    DIFFERS,
    FAILED,
    IMPORTED,
    LEFT_OUT,
    OUTCOMES,
    OVERWRITTEN,
    ROLE_LISTS,
    UNCHANGED,
    Importer,
    ImportResult,
    LocalSecrets,
    MountPaths,
    Origin,
    kind_of,
)
from aspenfs.features.secrets.cli.vault_import.listings import ListedSource
from aspenfs.features.secrets.cli.vault_import.policies import (
    DEFAULT,
    PolicyPlan,
    SourcePolicy,
    names_mount,
    reaches_by_wildcard,
)
from aspenfs.features.secrets.cli.vault_import.source import (
    CONNECTIONS_MAX,
    Refused,
    SourceVault,
    read_token,
)

_ADVICE: Final = "the token needs to read sys/mounts, sys/policies and the mounts; or name the mounts"
_AT_ONCE: Final = 1_000  # items that the thread pool gets together, so that Ctrl-C waits for few
# The types of the mounts that every Vault has by itself.
_BUILT_IN: Final = ("system", "identity", "cubbyhole", "ns_system", "ns_identity", "ns_cubbyhole")
# These errors end the import. Any other affects only one item.
_FATAL: Final = (errors.Unreachable, errors.Sealed, errors.NoQuorum, errors.NoSpace)
# It finds the id of an entity or a group in a policy, as a template or in a path.
_BY_ID: Final = re.compile(r"identity\.[^}]*\.id\s*}}|identity/(entity|group)/id/\w")
# For each type of mount, the path below the mount that lists its items.
_ITEMS: Final = {"kv-v1": "", "kv-v2": "metadata/", "transit": "keys/"}
_NAMES_SHOWN: Final = 10
# `left_behind` reads the paths of `_TABLES` and lists those of `_LISTS`. Each has the words for its entries.
_TABLES: Final = {"sys/auth": "auth methods", "sys/audit": "audit devices"}
SENTINEL: Final = ("sys/policies/egp", "sys/policies/rgp")
_SECOND_FACTOR: Final = "identity/mfa/login-enforcement"
_LISTS: Final = {
    _SECOND_FACTOR: "MFA login enforcements",
    "identity/oidc/client": "clients of its OIDC provider",
    "identity/oidc/role": "roles for identity tokens",
    "sys/leases/lookup": "leases",
    "sys/namespaces": "namespaces and their contents",
    "sys/policies/password": "password policies",
    **dict.fromkeys(SENTINEL, "Sentinel policies"),
    "sys/quotas/rate-limit": "rate limits",
    "sys/quotas/lease-count": "lease count quotas",
}


def left_behind(there: SourceVault) -> Mapping[str, str]:
    """Describes what the source has that is not imported, by path.

    The entry "sys" names what the token cannot list.
    """
    descriptions: dict[str, str] = {}
    unseen = []
    for path, kind in {**_TABLES, **_LISTS}.items():
        try:
            if path in _TABLES:
                descriptions.update(_of_table(path, there.read(path)))
            elif names := there.names(path):
                descriptions[path] = f"{kind}: {_shown(names)}"
        except Refused, Failure:
            unseen.append(f"{kind} ({path})")
    if unseen:
        descriptions["sys"] = f"anything of these kinds, which the token cannot list: {', '.join(unseen)}"
    return descriptions


def _of_table(path: str, table: Any) -> Iterator[tuple[str, str]]:
    """Yields the path and a description of each audit device or auth method that is not imported."""
    if not isinstance(table, dict):
        return
    for name, entry in sorted(table.items()):
        kind = entry.get("type") if isinstance(entry, dict) else "unknown"
        name = name.strip("/")
        if path == "sys/audit":
            yield f"{path}/{name}", f"audit device of type {kind}"
        elif kind in ("token", "ns_token"):
            yield f"auth/{name}", "all tokens, with their cubbyholes"
        elif kind not in ROLE_LISTS:
            yield f"auth/{name}", f"auth method of type {kind}, with its roles and users"


def _shown(names: Sequence[str]) -> str:
    more = len(names) - _NAMES_SHOWN
    return ", ".join(names[:_NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "")


class ImportRun:
    """One run of the import, with its results.

    `notes` lists the items that need the user's attention, and `left_behind` what else was not imported.
    `renames` maps mount paths of the source to local ones. `copies` records what was imported. The second run
    of `compare` has none, and gets only `copied`: the local path of each earlier copy, by its source path.
    """

    def __init__(
        self,
        there: SourceVault,
        here: LocalSecrets,
        taking: Importer,
        reporter: ProgressReporter,
        renames: Mapping[str, str],
        copies: Copies | None = None,
        copied: Mapping[str, str] = {},
    ) -> None:
        self._copies = copies
        self._copied = copies.local_paths() if copies else copied
        self._source = there
        self._destination = here
        self._importer = taking
        self._reporter = reporter
        self._renames = renames
        self._policies_here = cache(here.policies)
        self._policy_plan: PolicyPlan | None = None
        self._access = AccessImport(there, here, taking, self._attempt, self._copied)
        self.counts: dict[str, Counter[str]] = {}  # by kind of item, such as "secrets", and then by outcome
        self.notes: list[dict[str, str]] = []
        self.left_behind: list[dict[str, str]] = []
        self.compared: dict[str, Any] | None = None
        self._results: dict[tuple[str, str], ImportResult] = {}  # by kind and path

    def run(self, wanted: Sequence[str]) -> None:
        """Imports the mounts in `wanted`, or all mounts and policies if it is empty.

        The order is empty mounts, policies, identities, roles, then secrets. So neither a login nor a secret
        arrives before the rules that restrict it.
        """
        mounts = dict(self._mounts(wanted))
        if unknown := sorted(self._renames.keys() - mounts.keys()):
            raise Failure(f"--rename: {unknown[0]} is not among the mounts that are imported")
        if clashes := sorted(mounts.keys() & self._renames.values()):
            raise Failure(f"--rename: {clashes[0]} is the path of another mount in the source")
        imports_all = not wanted
        self._settle_deleted(mounts, is_whole=imports_all)
        policies: Mapping[str, SourcePolicy] = {}
        if imports_all:
            self._access.prepare()
            policies = self._read_policies()
        fillable = []
        for path, mount in mounts.items():
            if self._make(path, mount, policies):
                fillable.append(path)
        if imports_all:
            self._import_rules(policies, mounts)
        for path in fillable:
            self._fill(MountPaths(path, self._renames.get(path, path)), kind_of(mounts[path]))
        self.left_behind += (
            {"path": path, "reason": f"these fields of the {kind}: {', '.join(sorted(names))}"}
            for (path, kind), names in sorted(self._importer.other_fields.items())
        )

    def _settle_deleted(self, mounts: Mapping[str, Any], *, is_whole: bool) -> None:
        """Reports the earlier copies of what the source no longer lists, or removes them with --prune."""
        if not self._copies:
            return
        kinds = {path: kind_of(mount) for path, mount in mounts.items()}
        for copy in self._copies.unlisted(kinds, is_whole=is_whole):
            result = self._try(partial(self._copies.settle, copy))
            if result.outcome != UNCHANGED:
                self._note(copy.kind, copy.path, result)

    def _import_rules(self, policies: Mapping[str, SourcePolicy], mounts: Mapping[str, Any]) -> None:
        """Imports policies, identities and roles, and notes the source's objects that cannot be imported."""
        remains = left_behind(self._source)
        self.left_behind += [{"path": path, "reason": reason} for path, reason in remains.items()]
        if any(path in remains for path in SENTINEL):
            policies = {name: _under_sentinel(name, policy) for name, policy in policies.items()}
        plan = self._write_policies(policies, mounts)
        self._access.finish(plan, has_second_factor=_SECOND_FACTOR in remains)

    def compare(self, wanted: Sequence[str]) -> None:
        """Reads both sides again after `run`, as a dry run, and notes each item that this would write."""
        there = ListedSource(self._source)
        here = self._destination
        comparer = Importer(
            there, here, overwrites=self._importer.overwrites, dry_run=True, compares_values=True
        )
        again = ImportRun(there, here, comparer, self._reporter, self._renames, copied=self._copied)
        try:
            again.run(wanted)
            only_here = list(there.only_here(here, self._renames))
        except (Refused, Failure, errors.AspenError) as error:  # the first run's notes must still be shown
            self._note("mounts", "sys", ImportResult(FAILED, f"the comparison has stopped early: {error}"))
            return
        for (kind, path), result in again._results.items():
            first = self._results.get((kind, path))
            was_reported = first and first.outcome in (DIFFERS, FAILED, LEFT_OUT)
            if result.outcome == UNCHANGED or was_reported:
                continue
            if first:  # the new outcome replaces it
                self.counts[kind] -= Counter([first.outcome])
            outcome = DIFFERS if result.outcome in (IMPORTED, OVERWRITTEN) else result.outcome
            reason = result.reason or "the source has data that was not imported; repeat the command"
            self._note(kind, path, ImportResult(outcome, f"after the import, {reason}"))
        self.compared = {
            "items": sum(count.total() for count in again.counts.values()),
            "equal": sum(count[UNCHANGED] for count in again.counts.values()),
            "only_here": only_here,
        }

    # --- mounts ---

    def _make(self, path: str, mount: Mapping[str, Any], theirs: Mapping[str, SourcePolicy]) -> bool:
        """Creates the local mount for a mount of the source, if its type is supported. Returns whether it can
        be filled.
        """
        kind = kind_of(mount)
        if kind == "keys":  # of another aspenfs
            self.left_behind.append({"path": path, "reason": "the keys of kv/"})
            return False
        if kind not in ("kv-v1", "kv-v2", "ssh", "transit"):
            self._note("mounts", path, ImportResult(LEFT_OUT, f"of type {kind}"))
            return False
        mount_result = self._try(partial(self._take_mount, mount, theirs), path)
        self._note("mounts", path, mount_result)
        return mount_result.outcome != FAILED

    def _take_mount(
        self, mount: Mapping[str, Any], theirs: Mapping[str, SourcePolicy], path: str
    ) -> ImportResult:
        """Creates the local mount. Fails if a new name would escape the local rules for the old one."""
        target = self._renames.get(path, path)
        if target != path:
            texts = self._policies_here()
            wide = [name for name, text in texts.items() if reaches_by_wildcard(text, target)]
            if wide and any(names_mount(text, path) for text in texts.values()):
                return ImportResult(
                    FAILED,
                    f"the local policy {wide[0]} would apply to {target}/, bypassing the rules for {path}/",
                )
        kind = kind_of(mount)
        # `init` makes secret/ as version 2, and older Vaults have it as version 1. So a local mount that
        # nobody uses gives way.
        replaces = (
            kind == "kv-v1" and self._importer.is_unused(target) and not self._has_local_rules(target, theirs)
        )
        result = self._importer.mount(target, mount, replaces=replaces)
        items = f"{target}/{_ITEMS[kind]}" if kind in _ITEMS else ""
        origin = Origin(f"sys/mounts/{path}", f"sys/mounts/{target}", items=items)
        return result._replace(origin=origin) if result.outcome == IMPORTED else result

    def _has_local_rules(self, mount: str, theirs: Mapping[str, SourcePolicy]) -> bool:
        """Whether a policy here names a mount, other than one that is the same in the source."""
        for name, text in self._policies_here().items():
            is_the_sources = name in theirs and theirs[name].text == text
            if names_mount(text, mount) and not is_the_sources:
                return True
        return False

    def _fill(self, mount: MountPaths, kind: str) -> None:
        """Imports the settings of a mount, and then its secrets, keys or roles."""
        importer = self._importer
        prefix = f"{mount.there}/"
        below = _ITEMS.get(kind, "")
        if kind == "ssh":
            self._access.ssh(mount)
            return
        if kind == "transit":
            self._note("settings", mount.there, self._try(partial(importer.transit_settings, mount)))
            take = partial(importer.key, mount)
        elif kind == "kv-v2":
            self._note("settings", mount.there, self._try(partial(importer.settings, mount)))
            take = partial(self._secret, mount, "data/", importer.secret)
        else:
            take = partial(self._secret, mount, "", importer.plain_secret)

        def copy(name: str) -> ImportResult:
            origin = Origin(prefix + below + name, f"{mount.here}/{below}{name}", mount.there, kind)
            return take(name)._replace(origin=origin)

        if kind == "transit":
            self._each("keys", prefix, self._source.names(f"{prefix}keys"), copy)
        else:
            self._each("secrets", prefix, self._walk(prefix + below), copy)

    def _secret(
        self, mount: MountPaths, below: str, take: Callable[[MountPaths, str], ImportResult], name: str
    ) -> ImportResult:
        """Imports a secret by `take`, unless it is new and a local policy would give it more readers."""
        path = f"{mount.here}/{below}{name}"
        policy = ""
        if self._policy_plan and mount.here == mount.there:
            policy = self._policy_plan.exposing_policy(path)
        if policy and not self._importer.has(mount, path):
            return ImportResult(
                FAILED,
                f"the policy {policy} differs, and would let more people read it here than in the source",
            )
        return take(mount, name)

    # --- policies ---

    def _read_policies(self) -> Mapping[str, SourcePolicy]:
        def read(name: str) -> SourcePolicy | None:
            try:
                text = str(self._source.object(f"sys/policies/acl/{name}")["policy"])
                return SourcePolicy.read(self._access.translate(text))
            except Refused as refused:
                return (
                    SourcePolicy.unread(f"the source refused: {refused}") if refused.status != 404 else None
                )
            except KeyError:
                return SourcePolicy.unread("the source's response has no policy text")

        names = [name for name in self._source.names("sys/policies/acl") if name != "root"]
        self._reporter.say("policies")
        with ThreadPoolExecutor(CONNECTIONS_MAX) as pool:
            policies = zip(names, pool.map(read, names), strict=True)
            return {name.strip().lower(): policy for name, policy in policies if policy is not None}

    def _write_policies(self, theirs: Mapping[str, SourcePolicy], mounts: Mapping[str, Any]) -> PolicyPlan:
        # By path, why it means something else here than in the source; "" if it does not.
        unlike = {path: self._importer.obstacle(path, kind_of(mount)) for path, mount in mounts.items()}
        unlike |= self._access.unlike
        for path, target in self._renames.items():
            unlike |= {target: f"is the mount {path}/ in the source", path: f"is {target}/ here"}
        self._policy_plan = PolicyPlan(
            theirs,
            self._policies_here(),
            cache(self._destination.holders),
            {path: cause for path, cause in unlike.items() if cause},
            overwrites=self._importer.overwrites,
            is_from_aspenfs=any(kind_of(mount) == "keys" for mount in mounts.values()),
        )
        for name, result, text in self._policy_plan.steps():
            try:
                if text is not None:
                    self._importer.policy(name, text)
            except (errors.InvalidArgument, errors.TooLarge) as error:
                # Other policies may rely on its restrictions, so the import must not go on.
                raise Failure(
                    f"the policy {escape_text(name)} cannot be written: {error}",
                    advice="no secret was imported; write that policy by hand, or name the mounts",
                ) from None
            if result.outcome == IMPORTED and _BY_ID.search(text or ""):
                result = result._replace(left_behind="entities and groups have new ids here: check its paths")
            path = f"sys/policies/acl/{name}"
            self._note("policies", name, result._replace(origin=Origin(path, path)))
        return self._policy_plan

    # --- walking ---

    def _mounts(self, wanted: Sequence[str]) -> Iterator[tuple[str, Any]]:
        if wanted:
            for name in wanted:
                path = name.strip("/")
                enclosing = self._source.object(f"sys/internal/ui/mounts/{path}")
                if str(enclosing.get("path", "")).strip("/") != path:
                    raise Failure(
                        f"{path} is not a mount in the source, but a path inside {enclosing.get('path')}"
                    )
                yield path, enclosing
            return
        for path, mount in sorted(self._source.object("sys/mounts").items()):
            if isinstance(mount, dict) and mount.get("type") not in _BUILT_IN:
                yield path.strip("/"), mount

    def _walk(self, start: str) -> Iterator[str]:
        """Yields the paths of all secrets below `start` in the source, relative to `start`."""
        directories = [""]
        while directories:
            directory = directories.pop()
            try:
                names = self._source.names(start + directory)
            except Refused as refused:
                self._note("secrets", start + directory, ImportResult(FAILED, f"cannot be listed: {refused}"))
                continue
            for name in names:
                if name.endswith("/"):
                    directories.append(directory + name)
                else:
                    yield directory + name

    def _each(
        self,
        kind: str,
        prefix: str,
        names: Sequence[str] | Iterator[str],
        take: Callable[[str], ImportResult],
    ) -> None:
        """Calls `take` for each name, and records the results.

        It uses a thread pool, since each call waits for two servers.
        """
        done = 0
        waiting = iter(names)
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

    def _try(self, take: Callable[..., ImportResult], *names: str) -> ImportResult:
        """Calls `take`, and turns an error that affects only this item into a FAILED result."""
        try:
            return take(*names)
        except _FATAL:
            raise
        except Refused as refused:
            return ImportResult(FAILED, f"the source refused: {refused}")
        except errors.AspenError as error:
            return ImportResult(FAILED, str(error) or type(error).__name__)
        except (KeyError, TypeError, ValueError, OverflowError, RecursionError) as error:
            # The error's text is left out, since it may show a secret value.
            return ImportResult(FAILED, f"the source's response cannot be imported ({type(error).__name__})")

    def _attempt(self, kind: str, path: str, take: Callable[[], ImportResult]) -> ImportResult:
        """Imports one item by `take`, and records and returns the result."""
        self._reporter.say(kind)
        result = self._try(take)
        self._note(kind, path, result)
        return result

    def _note(self, kind: str, path: str, result: ImportResult) -> None:
        self.counts.setdefault(kind, Counter())[result.outcome] += 1
        self._results[kind, path] = result
        if self._copies:
            self._copies.note(kind, path, result)
        if result.outcome not in (IMPORTED, UNCHANGED):
            self.notes.append({"path": path, "outcome": result.outcome, "reason": result.reason})
        if result.left_behind:
            self.left_behind.append({"path": path, "reason": result.left_behind})

    @property
    def is_complete(self) -> bool:
        return not any(
            count[outcome] for count in self.counts.values() for outcome in (DIFFERS, DELETED, FAILED)
        )


def _under_sentinel(name: str, policy: SourcePolicy) -> SourcePolicy:
    """Marks a policy as not to be imported, since Sentinel's restrictions on it cannot be copied."""
    if name == DEFAULT or policy.refusal:
        return policy
    return policy._replace(refusal="Sentinel policies may restrict it in the source")


def _renames(context: click.Context, option: click.Parameter, words: Sequence[str]) -> Mapping[str, str]:
    pairs = [[part.strip("/") for part in word.split("=")] for word in words]
    if any(len(pair) != 2 or not all(pair) for pair in pairs):
        raise click.BadParameter("the value must have the form MOUNT=NAME, such as keys=vault-keys")
    paths = [path for pair in pairs for path in pair]
    if len(set(paths)) < len(paths):
        raise click.BadParameter("the same path is given twice")
    return {pair[0]: pair[1] for pair in pairs}


@declare(Property.THIS_HOST)
@click.command("import")
@click.argument("address")
@click.argument("mounts", nargs=-1, metavar="[MOUNT]...")
@click.option(
    "--token-file",
    metavar="FILE",
    help="Read the token from this file; - is standard input. Default: "
    "$VAULT_TOKEN, ~/.vault-token, or a prompt.",
)
@click.option(
    "--ca",
    metavar="FILE",
    type=click.Path(exists=True, dir_okay=False),
    help="The CA certificates (PEM) for ADDRESS. Default: this host's trust store.",
)
@click.option(
    "--rename",
    "renames",
    metavar="MOUNT=NAME",
    multiple=True,
    callback=_renames,
    help="Import MOUNT under another path; may be repeated.",
)
@click.option(
    "--overwrite",
    is_flag=True,
    help="Overwrite items that differ from the source; KV version 2 keeps old values.",
)
@click.option(
    "--prune",
    is_flag=True,
    help="Remove imported items that were deleted in the source and have not changed locally.",
)
@click.option(
    "--destroy-keys",
    is_flag=True,
    help="Let --overwrite and --prune destroy transit keys that the source lacks.",
)
@click.option("--dry-run", is_flag=True, help="Show what would be done without writing anything.")
@json_option
@click.pass_obj
def import_(
    settings: GlobalOptions,
    *,
    address: str,
    mounts: Sequence[str],
    token_file: str | None,
    ca: str | None,
    renames: Mapping[str, str],
    overwrite: bool,
    dry_run: bool,
    as_json: bool,
    prune: bool = False,
    destroy_keys: bool = False,
) -> None:
    """Import secrets, policies and logins from the Vault or OpenBao at ADDRESS.

    It imports secrets with all their versions, times and settings, exportable transit keys with all versions,
    and policies as they are written. It also imports auth methods, roles, entities and groups, but no
    passwords. The source is not changed. With MOUNT, only those mounts are imported, and no policies or
    logins. Nothing is imported that would give somebody more rights than in the source. The summary lists all
    that is left out.

    You can interrupt it and start it again: imported items stay. Items that differ from the source are
    reported, and replaced only with --overwrite. The exit code is 1 if anything differs or failed, or if a
    copy remains of something that the source has deleted.
    """
    if destroy_keys and not (overwrite or prune):
        raise click.UsageError("--destroy-keys needs --overwrite or --prune")
    with (
        failures(),
        ProgressReporter(quiet=as_json) as reporter,
        closing(LocalSecrets(settings.client)) as here,
    ):
        there = SourceVault(address, read_token(token_file), ca)
        importer = Importer(
            there, here, overwrites=overwrite, dry_run=dry_run, prunes=prune, destroys_keys=destroy_keys
        )
        copies = _copies(there, here, importer)
        run = ImportRun(there, here, importer, reporter, renames, copies)
        try:
            with closing(copies) if copies else nullcontext():
                run.run(mounts)
            if not dry_run:
                run.compare(mounts)
        except Refused as refused:
            raise Failure(f"{there.address}: {refused}", advice=_ADVICE) from None
        except Failure as failure:  # it is made again here, since a worker thread does not know of --json
            raise Failure(
                failure.message, advice=failure.advice, name=failure.name, reason=failure.reason
            ) from None
        except KeyboardInterrupt:
            click.echo("aspen: interrupted; the same command continues from here", err=True)
            raise
    if as_json:
        more = {"notes": run.notes, "left_behind": run.left_behind, "compared": run.compared}
        print_json({"dry_run": dry_run, **run.counts, **more})
    else:
        _show(run, dry_run, overwrite)
    if not run.is_complete:
        sys.exit(EXIT_REFUSED)


def _copies(there: SourceVault, here: LocalSecrets, importer: Importer) -> Copies | None:
    """Returns the record of earlier copies. If there can be none, it warns, or with --prune fails."""
    try:
        return Copies(there.name(), there, here, importer)
    except errors.NotFound:
        cause = "the daemon is too old to track imports and keep overwritten values: run `aspen restart`"
    except errors.AccessDenied:
        cause = "only an import by root records what it has copied"
    if importer.prunes:
        raise Failure(cause)
    click.echo(f"aspen: warning: {cause}", err=True)
    return None


def _show(run: ImportRun, dry_run: bool, overwrites: bool) -> None:
    left_out = [{"outcome": LEFT_OUT, **entry} for entry in run.left_behind]
    for note in left_out + run.notes:
        click.echo(f"{note['outcome']:<11}  {escape_text(note['path'])}: {escape_text(note['reason'])}")
    for kind, count in run.counts.items():
        summary = ", ".join(f"{count[outcome]} {outcome}" for outcome in OUTCOMES if count[outcome])
        click.echo(f"{kind}: {summary}")
    if run.compared:
        if only_here := run.compared["only_here"]:
            click.echo(f"only here: {escape_text(_shown(only_here))}")
        click.echo("compared: {equal} of {items} items are equal".format_map(run.compared))
    if dry_run:
        click.echo("nothing was written: --dry-run")
    elif any(count[DIFFERS] for count in run.counts.values()):
        click.echo(
            "what differs was left as it is here" + ("" if overwrites else "; --overwrite replaces it")
        )
    if deleted := sum(count[DELETED] for count in run.counts.values()):
        click.echo(f"not complete: of what the source has deleted, this cluster still has {deleted}")
