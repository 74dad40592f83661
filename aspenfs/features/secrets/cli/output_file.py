"""The option --output, by which a command saves shares or a token in a new private file.

The shell's `> FILE` empties the file before the command can refuse, so repeating that line destroys the keys.
"""

import io
import os
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import Self

import click

from aspenfs.console.output import Failure
from aspenfs.features.secrets.cli.key_places import require_outside_mounts
from aspenfs.host import user_files


def _check_output(_context: click.Context, _option: click.Parameter, file: Path | None) -> Path | None:
    if file is not None and user_files.output_descriptor(str(file)) is not None:
        raise click.BadParameter("name a new file, or leave the option out for standard output")
    return file


output_option = click.option(
    "--output",
    metavar="FILE",
    type=click.Path(readable=False, path_type=Path),
    callback=_check_output,
    help="Write the result to this new file, which only you can read. It never overwrites a file.",
)


class OutputFile:
    """The destination of an answer that is given only once: a new file, or standard output for None.

    Enter it before the request. That creates the file, so a name that cannot be used stops the command while
    nothing has changed. On exit the file is removed, unless `capture` has saved the answer in it.
    """

    def __init__(self, path: Path | None) -> None:
        self.path = path
        self._descriptor = -1
        self._is_saved = False

    def __enter__(self) -> Self:
        if self.path is None:
            return self
        require_outside_mounts(self.path)
        try:
            self._descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            raise Failure(
                f"{self.path} exists, and is never overwritten; nothing was changed",
                advice="keep it if this command has run before; to run it again, name a new file",
                name="AlreadyExists",
            ) from None
        except OSError as error:
            raise Failure(
                f"{self.path} cannot be created: {error.strerror}; nothing was changed",
                advice="name a new file in a directory that you can write",
            ) from None
        return self

    def __exit__(self, *_: object) -> None:
        if self.path is None:
            return
        os.close(self._descriptor)
        if not self._is_saved:
            self.path.unlink(missing_ok=True)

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
        try:
            with open(self._descriptor, "wb", closefd=False) as file:
                file.write(content)
            user_files.sync(self.path)
        except OSError as error:
            raise Failure(f"{self.path} cannot be written: {error.strerror}", advice=advice) from None
        self._is_saved = True
