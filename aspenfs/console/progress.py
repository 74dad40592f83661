"""Shows a long command's progress on stderr: a bar on a terminal, otherwise one line per phase.

Stdout is reserved for the command's result.
"""

import sys
import time
from collections.abc import Callable
from typing import Final, Self

import click
lazy from rich.console import Console
lazy from rich.progress import BarColumn, Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

_LINE_S: Final = 5.0  # between two lines of `count`, without a terminal


class ProgressReporter:
    """A context manager that displays progress on stderr. With `quiet` it displays nothing."""

    def __init__(self, *, quiet: bool) -> None:
        self._quiet = quiet
        self._phase = ""
        self._next_line_s = time.monotonic() + _LINE_S
        self.bar: Callable[[str, float, float | None], None] | None = None
        self._close: Callable[[], None] = lambda: None

    def __enter__(self) -> Self:
        if not self._quiet and sys.stderr.isatty():
            self._open_bar()
        return self

    def __exit__(self, *_: object) -> None:
        self._close()

    def _open_bar(self) -> None:
        columns = SpinnerColumn(), TextColumn("{task.description}"), BarColumn(), TimeElapsedColumn()
        progress = Progress(*columns, console=Console(stderr=True), transient=True)
        task = progress.add_task("", total=None)
        progress.start()
        self._close = progress.stop

        def update(text: str, done: float, total: float | None) -> None:
            progress.update(task, description=text, completed=done, total=total)

        self.bar = update

    def say(self, text: str, done: float = 0, total: float | None = None, detail: str = "") -> None:
        """Shows the current phase `text`. The progress bar also shows `detail`, and `done` out of `total` if
        that is known.
        """
        if self.bar is not None:
            self.bar(f"{text} {detail}" if detail else text, done, total)
        elif not self._quiet and text != self._phase:
            click.echo(text, err=True)
        self._phase = text

    def count(self, text: str, detail: str, done: float = 0, total: float | None = None) -> None:
        """Shows how far the phase `text` has come: on the bar, or else on a line now and then."""
        if self.bar is not None:
            self.say(text, done, total, detail)
        elif time.monotonic() >= self._next_line_s:
            self._next_line_s = time.monotonic() + _LINE_S
            self.say(f"{text} {detail}")
