"""Copies the LFS objects of an import with the caller's git-lfs, into lfs/ of the repository in the mount."""

import errno
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path

import click

from aspenfs import errors
from aspenfs.console.output import Failure
from aspenfs.features.forge.cli.git import git_variables, run_git
from aspenfs.features.forge.core.lfs import copying, pointers
from aspenfs.features.forge.core.lfs.pointers import Pointer
from aspenfs.host.state_directory.paths import scratch_directory


def copy_objects(
    path: str,
    source: str,
    environment: Mapping[str, str] = {},
    forks: Iterable[tuple[str, Mapping[str, str]]] = (),
) -> list[str]:
    """Copies from `source` the objects that the bare repository at `path` has pointers to and lacks.

    Returns a note if some are still missing. `environment` has more variables for git. `forks` are further
    sources with their variables; it is iterated only while objects are missing.
    """

    def git(directory: str, *arguments: str, stdin: bytes = b"") -> bytes:
        if (output := run_git(directory, *arguments, stdin=stdin, environment=environment)) is None:
            raise Failure("git could not list the Git LFS files", advice="run `aspen forge fsck`")
        return output

    def lacking(wanted: Sequence[Pointer]) -> list[Pointer]:
        return [pointer for pointer in wanted if not _is_object(Path(path), pointer)]

    def copy(address: str, variables: Mapping[str, str]) -> None:
        for group in copying.groups(wanted):
            with tempfile.TemporaryDirectory(prefix="aspen-lfs-", dir=scratch_directory()) as scratch:
                git(scratch, "init", "--quiet", "--bare", "--template=", "--object-format=sha1")
                git(scratch, "--git-dir=.", "fast-import", "--quiet", stdin=copying.commit_of(group))
                _fetch(scratch, address, variables)
                for pointer in group:
                    if _is_object(Path(scratch), pointer):
                        _store(Path(scratch), Path(path), pointer)

    cat = path, "--git-dir=.", "cat-file"
    blobs = pointers.candidates(git(*cat, *pointers.LIST_BLOBS, "--batch-all-objects", "--unordered"))
    wanted = lacking(sorted(set(pointers.pointers_in(git(*cat, "--batch", stdin=b"".join(blobs))))))
    cause = "the source did not supply them"
    try:
        if wanted and subprocess.run(["git", "lfs", "version"], capture_output=True, check=False).returncode:
            raise errors.NotSupported(copying.NO_PROGRAM)
        for address, variables in chain([(source, environment)], forks):
            if address != source:
                click.echo(f"looking for the other LFS objects in {address}", err=True)
            copy(address, variables)
            if not (wanted := lacking(wanted)):
                break
    except errors.NotSupported as error:
        cause = str(error)
    except OSError as error:
        cause = f"{error.strerror} (see the daemon's log; `aspen status` shows its path)"
    if not (missing := lacking(wanted)):
        return []
    advice = "keep the source, and run `git lfs push --all` in a clone that has these objects"
    return [f"{copying.describe_missing(missing, cause)}; {advice}"]


def _fetch(scratch: str, address: str, variables: Mapping[str, str]) -> None:
    environment = git_variables(variables)
    if copying.is_path(address):
        Path(scratch, ".gitconfig").write_bytes(copying.config_for_paths(os.path.expanduser(b"~")))
        environment["HOME"] = scratch
    fetch = ["git", "--git-dir", scratch, *copying.options(address), *copying.FETCH]
    shown = 2 if os.isatty(2) else subprocess.DEVNULL  # its progress; errors go to stderr anyway
    subprocess.run(fetch, cwd=scratch, env=environment, stdout=shown, check=False)


def _is_object(repository: Path, pointer: Pointer) -> bool:
    with suppress(FileNotFoundError):
        return (repository / pointer.path).stat().st_size == pointer.size
    return False


def _store(scratch: Path, repository: Path, pointer: Pointer) -> None:
    temporary = repository / f"lfs/tmp/{pointer.oid}{os.getpid()}"
    try:
        shutil.copyfile(scratch / pointer.path, temporary)
        temporary.rename(repository / pointer.path)
    except OSError as error:
        temporary.unlink(missing_ok=True)
        if error.errno != errno.EINVAL:  # a damaged object in a source that is a path stops no other
            raise
