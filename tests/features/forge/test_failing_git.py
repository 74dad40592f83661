"""A git that fails on this host is not mistaken for a fault of the repository or of the user."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.forge.core.trial_merge import write_merge
from aspenfs.features.forge.service import mirrors
from aspenfs.features.forge.service.git.git_process import capture_git, run_with_rlimits
from aspenfs.features.forge.service.git.repository_cache import run_git
from aspenfs.features.forge.service.git.scratch import ScratchRepository
from tests.support.forge.hosted import Hosted
from tests.support.forge.packs import commit_of, pack_of
from tests.support.trio_loop import in_trio

FULL = "echo 'fatal: No space left on device' >&2; exit 128"


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    def write(script: str) -> None:
        (tmp_path / "git").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "git").chmod(0o755 if script else 0o644)

    monkeypatch.setenv("PATH", str(tmp_path))
    return write


def merge(directory: Any) -> Any:
    return write_merge(partial(capture_git, directory), b"a", b"b")


@pytest.mark.parametrize(
    ("script", "call", "error", "cause"),
    [
        (FULL, merge, errors.NoSpace, "nothing was merged"),
        ("echo 'fatal: cannot read /workspace/a' >&2; exit 128", merge, errors.Unavailable, "nothing was"),
        ("[ $1 = diff-tree ] || exit 129", merge, errors.NotSupported, "2.38 or newer"),
        ("", merge, errors.Overloaded, "cannot start git"),
        (FULL, lambda path: run_with_rlimits(["git"], path, 0), errors.NoSpace, "no space"),
        (FULL, lambda path: ScratchRepository(path).git("repack"), errors.NoSpace, "no space"),
        (
            "exec /bin/sleep 100",
            lambda path: mirrors._git(path, "fetch", timeout_s=0),
            errors.Unavailable,
            "did not finish",
        ),
        ("echo two refs", lambda path: mirrors._git(path, "ls-remote"), errors.TooLarge, "list of refs"),
    ],
)
@in_trio
async def test_the_error_names_the_cause(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    install: Any,
    script: str,
    call: Any,
    error: type[Exception],
    cause: str,
) -> None:
    monkeypatch.setattr(mirrors, "LISTING_BYTES_MAX", 4)
    install(script)
    with pytest.raises(error, match=cause):
        await call(tmp_path)


@in_trio
async def test_a_killed_verifier_has_verified_nothing(tmp_path: Path, install: Any) -> None:
    install("kill -KILL $$")
    assert "more memory" in (await run_with_rlimits(["git"], tmp_path, 0))[0]


@in_trio
async def test_the_findings_of_fsck_come_from_both_outputs(tmp_path: Path, install: Any) -> None:
    install("echo missing; echo broken >&2; exit 2")
    code, printed = await run_git(tmp_path, "fsck")
    assert (code, printed.split()) == (2, ["missing", "broken"])


@in_trio
async def test_a_pack_is_refused_if_its_verifier_cannot_start(
    tmp_path: Path, install: Any, caplog: pytest.LogCaptureFixture
) -> None:
    install("")
    hosted = await Hosted(tmp_path).create()
    with pytest.raises(errors.Corrupt, match="PermissionError"):
        await hosted.take(pack_of(*commit_of(bytes(1 << 20))))
    assert not hosted.packs()
    assert "cannot be verified" in caplog.text
    caplog.clear()
