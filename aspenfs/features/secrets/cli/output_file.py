"""The option --output, by which a command saves shares or a token in a new private file.

The shell's `> FILE` empties the file before the command can refuse, so repeating that line destroys the keys.
"""

import io
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress
from pathlib import Path
from typing import Any, Final, Self

import click

from aspenfs.console.output import Failure, failures
from aspenfs.features.secrets.cli.key_places import require_outside_mounts
from aspenfs.host import user_files

_TRIAL_BYTES: Final = 32 * 1024  # more than the longest list of shares
_INTERRUPTIONS: Final = frozenset({signal.SIGINT, signal.SIGTERM, signal.SIGHUP})


def _check_output(_context: click.Context, _option: click.Parameter, file: Path | None) -> Path | None:
    if file is not None and user_files.output_descriptor(str(file)) is not None:
        raise click.BadParameter("name a new file, or omit the option to write to standard output")
    return file


output_option = click.option(
    "--output",
    metavar="FILE",
    type=click.Path(readable=False, path_type=Path),
    callback=_check_output,
    help="Write the result to a new file that only you can read. An existing file is never overwritten.",
)


class OutputFile:
    """The destination of an answer that is given only once: a new file, or standard output for None.

    Enter it before the request. That creates the file and tries a write, so a bad name or a full disk stops
    the command while nothing has changed. On exit the file is removed, unless `capture` has saved the answer.
    """

    def __init__(self, path: Path | None) -> None:
        self.path = path
        self._descriptor = -1
        self._is_saved = False
        self._signals = ExitStack()

    def __enter__(self) -> Self:
        if self.path is None:
            return self
        require_outside_mounts(self.path)
        self._descriptor = _create(self.path)
        with ExitStack() as on_failure:
            on_failure.push(self)
            self._write(bytes(_TRIAL_BYTES), "nothing was changed; name a file in another place")
            os.ftruncate(self._descriptor, 0)
            on_failure.pop_all()
        return self

    def __exit__(self, *exception: Any) -> None:
        if self.path is None:
            return
        with suppress(OSError):
            # While a forgotten command waits at its prompt, the user may delete its empty file, and save
            # shares under that name from another terminal.
            is_own = os.path.samestat(self.path.lstat(), os.fstat(self._descriptor))
            if is_own and not self._is_saved:
                self.path.unlink()
        os.close(self._descriptor)
        self._signals.__exit__(*exception)

    def defer_signals(self) -> None:
        """Makes Ctrl-C, SIGTERM and a hangup wait for the exit. Call it before the step that takes effect."""
        if self.path is not None:
            self._signals.enter_context(_uninterrupted())

    @contextmanager
    def capture(self, advice: str) -> Iterator[None]:
        """Saves durably what the block prints. Raises Failure with `advice` if that fails."""
        if self.path is None:
            yield
            return
        printed = io.BytesIO()
        with redirect_stdout(io.TextIOWrapper(printed, "utf-8", write_through=True)):
            yield
            content = printed.getvalue()
        self._write(content, advice)
        self._is_saved = True

    def _write(self, content: bytes, advice: str) -> None:
        assert self.path is not None
        try:
            with open(self._descriptor, "wb", closefd=False) as file:
                file.seek(0)
                file.write(content)
            if not os.path.samestat(self.path.lstat(), os.fstat(self._descriptor)):
                raise Failure(f"{self.path} was replaced while this command ran", advice=advice)
            user_files.sync(self.path)
        except OSError as error:
            raise Failure(f"{self.path} cannot be written: {error.strerror}", advice=advice) from None


def _create(path: Path) -> int:
    """Returns the descriptor of a new private file. Raises Failure."""
    try:
        return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        advice = "keep the file if this command has run before; to run it again, name a new file"
        if path.is_file() and not path.stat().st_size:
            advice = (
                "the file is empty, perhaps because a command was killed or is still waiting; name a new file"
            )
        cause = f"{path} exists, and is never overwritten; nothing was changed"
        raise Failure(cause, advice=advice, name="AlreadyExists") from None
    except OSError as error:
        raise Failure(
            f"{path} cannot be created: {error.strerror}; nothing was changed",
            advice="name a new file in a directory that you can write to",
        ) from None


@contextmanager
def _uninterrupted() -> Iterator[None]:
    former = signal.pthread_sigmask(signal.SIG_BLOCK, _INTERRUPTIONS)
    try:
        yield
    except Failure as failure:
        if signal.sigpending() & _INTERRUPTIONS:  # it will end the command before click can show the error
            failure.show()
        raise
    finally:
        with failures():  # which gives Ctrl-C its exit code
            signal.pthread_sigmask(signal.SIG_SETMASK, former)
