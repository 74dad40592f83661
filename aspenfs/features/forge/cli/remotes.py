"""`aspen forge import` and `aspen forge mirror`: copy history from or to another repository.

An import runs git as the caller, who can answer its prompts. A mirror is run by the daemon.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import click

from aspenfs.console.options import GlobalOptions, json_option
from aspenfs.console.output import Failure, escape_bytes, failures, print_json
from aspenfs.features.forge.cli.forge import (
    Age,
    ask,
    ask_patiently,
    given_options,
    mirror_lines,
    path_of,
    print_lines,
    setting_options,
)
from aspenfs.features.forge.cli.lfs import copy_objects
from aspenfs.features.forge.core import remotes


@click.command("import")
@click.argument("source", metavar="PATH-OR-URL")
@click.argument("name", required=False)
@setting_options
@click.pass_obj
def import_(settings: GlobalOptions, /, source: str, name: str | None, **given: Any) -> None:
    """Bring the branches, tags and notes of a repository or bundle in, as NAME or under its own name.

    git fetches them as you, with your keys. If that fails, no repository is left. git-lfs copies the content
    of Git LFS files. The command names what it leaves behind, such as other refs.
    """
    if os.path.exists(source):
        source = os.path.abspath(source)
    public = escape_bytes(os.fsencode(remotes.without_credentials(source)))
    listed = _git("/", "ls-remote", "--symref", "--", source)
    if listed is None:
        raise Failure(f"git could not fetch {public}", advice="check the address with `git ls-remote`")
    with failures():
        theirs = remotes.read_listing(listed)
    last = public.rstrip("/").removesuffix("/.git").replace(":", "/").rsplit("/", 1)[-1]
    name = ask(settings, "create", name=name or last.removesuffix(".bundle"), **given_options(**given))[
        "name"
    ]
    assert name is not None
    try:
        path = path_of(settings, name)
        if theirs.refs:
            _fetch(path, source, public, theirs)
        if theirs.head is not None and given["branch"] is None:
            _git(path, "symbolic-ref", "HEAD", os.fsdecode(theirs.head))
    except BaseException:
        with suppress(Failure):  # the first failure is the one to report
            ask_patiently(settings, "delete", name=name)
        raise
    for note in (*_left_behind(listed), *copy_objects(path, source)):
        click.echo(f"not imported: {note}", err=True)
    click.echo(path)


def _left_behind(listed: bytes) -> Iterator[str]:
    """Yields a note for each kind of content that the import did not copy, with advice on how to keep it."""
    if others := remotes.count_other_refs(listed):
        counts = ", ".join(f"{escape_bytes(pattern)} ({count})" for pattern, count in sorted(others.items()))
        yield f"the refs {counts}; `git push` can bring those that you need"


def _fetch(path: str, source: str, public: str, theirs: remotes.RemoteRefs) -> None:
    options = ["--quiet", "--no-write-fetch-head", "--no-tags", *["--progress"] * os.isatty(2)]
    with _closing_no_issues(path):
        fetched = _git(path, "--git-dir=.", "fetch", *options, "--", source, *remotes.REFSPECS)
    if fetched is None:
        raise Failure(
            f"git could not fetch {public}",
            advice="if the forge refused an object, the reason is in the log that `aspen status` names; "
            "a shallow clone needs `git fetch --unshallow` first",
        )
    missing = theirs.refs.keys() - remotes.read_listing(_git(path, "ls-remote", ".") or b"").refs.keys()
    if missing:  # git only warns of refs whose history is cut off
        raise Failure(
            f"git left out {escape_bytes(min(missing))}", advice=f"it was just deleted, or {remotes.SHALLOW}"
        )


@contextmanager
def _closing_no_issues(path: str) -> Iterator[None]:
    """Tells the daemon that this user's changes of refs copy a history, and are no pushes."""
    lock = Path(path, remotes.IMPORT_LOCK)
    with failures():
        lock.open("w").close()
    try:
        yield
    finally:
        with suppress(OSError):  # the daemon drops the locks of a process that has ended
            lock.unlink()


def _git(directory: str, *arguments: str, stdin: bytes | None = None) -> bytes | None:
    """Runs git and returns its stdout, or None if it fails. Its stderr goes to the terminal."""
    environment = {
        name: value for name, value in os.environ.items() if name not in remotes.REPOSITORY_VARIABLES
    }
    try:
        done = subprocess.run(
            ["git", "-C", directory, *arguments],
            env=environment,
            input=stdin,
            stdout=subprocess.PIPE,
            check=False,
        )
    except FileNotFoundError:
        raise Failure("this host has no git", advice="install it, or import on another host") from None
    return None if done.returncode else done.stdout


@click.command(
    "mirror",
    epilog="""\b
Examples:
  aspen forge mirror lib https://example.org/lib.git --every 15m
  aspen forge mirror lib                        update it now
  aspen forge mirror app backup.example.org:app.git --push
  aspen forge mirror lib --stop""",
)
@click.argument("name")
@click.argument("address", metavar="[PATH-OR-URL]", required=False)
@click.option("--every", "every_s", type=Age(), help="The interval; 0: only on request.  [new mirrors: 1h]")
@click.option(
    "--prune/--no-prune", default=None, help="Delete refs that the source lacks.  [new mirrors: prune]"
)
@click.option("--push", is_flag=True, help="Push NAME to the address instead of fetching from it.")
@click.option("--stop", is_flag=True, help="End the mirroring. The repository stays.")
@click.option("--yes", is_flag=True, help="Do not ask before refs are overwritten.")
@json_option
@click.pass_obj
def mirror(
    settings: GlobalOptions,
    /,
    name: str,
    address: str | None,
    push: bool,
    stop: bool,
    yes: bool,
    as_json: bool,
    **given: Any,
) -> None:
    """Make the repository NAME follow another one, now and at an interval. NAME is created if necessary.

    This host's daemon runs git, with the SSH keys and credential helpers of its user.
    """
    wanted = given_options(**given)
    if stop and (address or push or wanted):
        raise click.UsageError("--stop takes no address and no settings")
    if push and not address:
        raise click.UsageError("--push needs an address")
    if address:
        wanted.update(address=_absolute(address), push=push)
        if not yes:
            _confirm(settings, name, wanted["address"], push)
    found = ask_patiently(settings, "mirror", name=name, stop=stop, **wanted)
    if found["mirror"] and found["mirror"]["error"]:
        advice = f"`aspen forge mirror {name}` tries again; with --stop it ends the mirroring"
        raise Failure(found["mirror"]["error"], advice=advice)
    if as_json:
        print_json(found)
    else:
        print_lines({"path": path_of(settings, name), **mirror_lines(found["mirror"])})


def _absolute(address: str) -> str:
    if address.startswith("file:///"):
        address = unquote(address.removeprefix("file://"))
    is_path = ":" not in address.partition("/")[0]  # as git decides
    with failures():
        return remotes.check_address(os.path.realpath(address) if is_path else address)


def _confirm(settings: GlobalOptions, name: str, address: str, push: bool) -> None:
    try:
        found = ask(settings, "show", name=name)
    except Failure as failure:
        if push or failure.name != "NotFound":
            raise
        return
    former = found["mirror"]
    if former and (former["address"], former["push"]) == (address, push):
        return
    if push or found["branches"] or found["tags"]:
        target, source = (address, name) if push else (name, address)
        click.confirm(
            f"Replace the branches and tags of {target} by those of {source}?", abort=True, err=True
        )
