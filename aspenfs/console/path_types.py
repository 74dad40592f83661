"""The type of the arguments that name a key, a secret, a repository or a topic.

A subclass translates in `convert` the spellings that can name nothing else. All others are taken literally,
and `path_advice.py` names their likely meaning. Each start of `aspen` imports this module.
"""

from enum import Enum, auto
from typing import ClassVar, Final

import click

# Stands for a repository that was left out, with the next argument appended. No real argument has a NUL.
FROM_ORIGIN: Final = "\0origin"
FROM_BRANCH: Final = "\0branch"  # stands for the clone's current branch, or for the number of its patch


class Use(Enum):
    FIND = auto()  # a miss is an error
    SEARCH = auto()  # a prefix, whose miss is an empty list
    CREATE = auto()


class PathType(click.ParamType[str]):
    tree: ClassVar[str]
    gets_advice: ClassVar[bool] = True

    def __init__(self, use: Use = Use.FIND) -> None:
        self.use = use

    def is_meant(self, context: click.Context, name: str) -> bool:
        """Whether a name with a second meaning is known to be in use as it is. Raises Failure."""
        return False
