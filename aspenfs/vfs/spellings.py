"""Parses the spellings in which commands, policies, the audit trail and mounts show a path. It is pure.

    the key app/a            kv/app/a, keys/app/a, secrets/keys/app/a, MOUNT/kv/app/a
    the secret secret/db     secrets/secret/db, secret/data/db, MOUNT/secrets/secret/db
    the repository app       forge/app, MOUNT/forge/app.git, and its URLs

Most are also valid names of something else, so the caller decides whether to translate or only to advise.
"""

import os
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from aspenfs.vfs.values.paths import key_of


class Place(NamedTuple):
    tree: str
    name: str  # as that tree's commands take it; a folder keeps its final slash
    is_folder: bool = False  # only for a mount's directory of keys, since a key can end with a slash too


class RepositoryUrl(NamedTuple):
    scheme: str
    server: str  # HOST[:PORT], or "" for this host's daemon
    name: str


def place_of(path: str, mountpoints: Iterable[str] = ()) -> Place | None:
    """Returns what a path names that begins with its tree, or with one of the mountpoints."""
    above = (mountpoint for mountpoint in mountpoints if mountpoint and path.startswith(f"{mountpoint}/"))
    top = next(above, None)
    match (path[len(top) + 1 :] if top else path).split("/"):
        case ["kv" | "keys", *names] | ["secrets", "keys", *names] if names:
            return _of_key_file(names) if top else Place("kv", "/".join(names))
        case ["secrets", *names] if names:
            return Place("secrets", "/".join(names).removesuffix("/%value"))
        case ["secret", *_] if not top:
            return Place("secrets", path)
        case ["forge", *names] if names:
            return Place("forge", "/".join(names).partition(".git/")[0].removesuffix(".git"))
        case ["topics", name, *_]:
            return Place("topics", name)
        case ["files", *names]:
            return Place("files", "/".join(names))
    return None


def _of_key_file(names: Sequence[str]) -> Place | None:
    """Returns the key of a file, or after a final slash the prefix of a directory. Mounts escape names."""
    if names == [""]:
        return Place("kv", "", is_folder=True)
    is_folder = not names[-1]
    key = key_of([os.fsencode(name) for name in (names[:-1] if is_folder else names)])
    if key is None:
        return None
    return Place("kv", os.fsdecode(key) + ("/" if is_folder else ""), is_folder)


def whole_secret(name: str) -> str:
    """Returns the secret of which a file below secrets/ shows a field, a version or another view."""
    name = re.sub(r"^\.versions/(.*?)(/\d+)?$", r"\1", name)
    return re.sub(r"^\.(env|metadata)/|\.d/[^/]+$", "", name)


def likely_meaning(tree: str, name: str, mountpoints: Iterable[str] = ()) -> Place | None:
    """Returns what somebody may mean instead, who gives `name` to a command for `tree`."""
    literal = Place(tree, name)
    meant = place_of(name, mountpoints) or literal
    if tree == "secrets" and name.startswith("keys/"):  # those commands take keys in this spelling
        return None
    if meant.tree == "secrets":
        secret = re.sub(r"^([^/]+)/(data|metadata)/", r"\1/", whole_secret(meant.name))
        lacks_engine = "/" not in secret and secret != "secret" and meant != literal
        meant = Place("secrets", f"secret/{secret}" if lacks_engine else secret)
    return None if meant == literal else meant


def mistaken_for(key: str) -> Place | None:
    """Returns the secret or the key that somebody probably means, who creates a key of this name."""
    path = key.removeprefix("/")  # Vault ignores this slash
    meant = likely_meaning("kv", path)
    if meant is None or "/" not in path:
        return None
    is_pasted_key = meant.tree == "kv" and path == key
    return meant if is_pasted_key or meant.tree == "secrets" else None


def repository_url(url: str) -> RepositoryUrl | None:
    """Parses a URL from which git clones. It drops the user and the password."""
    forms = (
        r"(https?)://(?:[^/]*@)?([^/]+)/(?:forge/)?(.+)",
        r"(aspen)://(?:([^/]*:[^/]*)/)?(.+)",
        r"(ssh)://(?:[^/]*@)?([^/]+)/(.+)",
        r"()(?:[^/:]*@)?([^/:]+):([^/].*)",  # USER@HOST:PATH, as for scp(1); it has no scheme
    )
    for form in forms:
        if parts := re.fullmatch(form, url.rstrip("/")):
            return RepositoryUrl(parts[1] or "ssh", parts[2] or "", parts[3].removesuffix(".git"))
    return None
