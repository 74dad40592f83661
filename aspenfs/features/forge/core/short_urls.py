"""Decides which repositories are also served at a *short URL*: one without /forge/, as Gitea spells it.

Submodules, lock files and Go's import paths store URLs in histories that cannot be edited. So after a move
from Gitea, https://HOST/team/lib.git must lead to the same repository as https://HOST/forge/team/lib.git.
"""

from typing import Final

# The first segments of the site's own routes and pages. A test compares them with those that a daemon serves.
OWN_SEGMENTS: Final = frozenset(
    (
        "account",
        "api",
        "aspen",
        "audit",
        "changes",
        "cluster",
        "forge",
        "groups",
        "invitation",
        "keys",
        "people",
        "second-factor",
        "secrets",
        "sign-in",
        "sign-out",
        "static",
        "topics",
        "v1",
        "waiting",
        "~files",  # a new segment starts with ~, as no repository does, so that it takes no stored URL away
    )
)


def may_be_short_url(path: str) -> bool:
    """Returns whether a URL's path, without its leading slash, is free to name a repository."""
    first_segment = path.partition("/")[0]
    return bool(first_segment) and first_segment not in OWN_SEGMENTS


def warning_if_hidden(name: str) -> str | None:
    """Returns a sentence for an import's report if the repository `name` has no short URL."""
    if may_be_short_url(name):
        return None
    first_segment = name.partition("/")[0]
    return (
        f"URLs of {name} without /forge/ do not work here, "
        f"because aspenfs uses /{first_segment} for its own pages or API"
    )
