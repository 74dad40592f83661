"""What surrounds the run of each command. Each start of `aspen` imports this module."""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

import click

from aspenfs.console import portable
from aspenfs.console.path_types import PathType
from aspenfs.host.installation import installed
lazy from aspenfs.console.path_advice import advising

HAS_BEGUN: Final = "has begun"  # in click's `meta`: the line has parsed, and its command may have had effects
_TOPS: Final = frozenset(("kv", "keys", "secrets", "forge", "topics"))


class CommandContext(click.Context):
    """The context of each command below `aspen`. It adds the advice on paths to the command's run, and
    the refusals of the portable `aspen`.
    """

    def invoke(self, callback: Any, /, *args: Any, **kwargs: Any) -> Any:
        self.meta[HAS_BEGUN] = True
        is_own = callback is self.command.callback  # a command may invoke another
        if installed.is_portable():
            portable.check_place(self)
        try:
            with with_advice(self, self._paths() if is_own else ()):
                return super().invoke(callback, *args, **kwargs)
        except ModuleNotFoundError:
            if installed.is_portable():  # as for a key file of `aspen secrets opener add`
                raise portable.refusal() from None
            raise

    def _paths(self) -> Iterator[tuple[PathType, str]]:
        for param in self.command.params:
            if isinstance(param.type, PathType) and (value := self.params.get(str(param.name))):
                yield from ((param.type, name) for name in ([value] if isinstance(value, str) else value))


def with_advice(
    context: click.Context, paths: Iterable[tuple[PathType, str]]
) -> AbstractContextManager[None]:
    """Surrounds the use of these paths with `path_advice.py`, if one may have a second meaning."""
    doubtful = [(kind, name) for kind, name in paths if kind.gets_advice and _is_doubtful(kind.tree, name)]
    if not doubtful:
        return nullcontext()
    return advising(context, doubtful)


def _is_doubtful(tree: str, name: str) -> bool:
    """Whether `name` may be meant otherwise, as when it begins with a tree. A quick first test."""
    if tree == "secrets" and (".d/" in name or "data/" in name):
        return True
    words = name.split("/") if name.startswith("/") else name.split("/")[:1]
    return not _TOPS.isdisjoint(words) or (tree != "secrets" and words == ["secret"])
