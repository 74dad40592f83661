"""Reconciles the options that a node remembers with its *boot line*: its line in fstab(5), or ASPEN_OPTIONS
in the INSTANCE.conf of its unit.

The home of a remembered option is `mount.json`, but the boot line may repeat it. When the option changes, as
by `aspen restart -o`, the daemon records the line's words for it as *superseded*. A mount ignores those until
somebody edits them. So `metrics=10.0.0.1:9420` in fstab cannot undo `aspen restart -o metrics=`.
"""

import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.daemon.options import last_mount
from aspenfs.daemon.options.last_mount import LastMount
from aspenfs.daemon.options.mount_options import FORGET, effective_words, remembered_name, split_options
from aspenfs.host import fstab, systemd
from aspenfs.host.state_directory.paths import ROOT_CONFIGURATION_DIR, StateDirectory, default_state_path

# Maps each listener to the remembered options that only make sense while it is open.
_LISTENERS: Final = {
    "http": ("http", "http_cert", "http_key", "trusted_proxy"),
    "etcd": ("etcd", "etcd_cert", "etcd_key"),
    "metrics": ("metrics",),
}


class BootLine(NamedTuple):
    file: Path
    words: Sequence[str]


class Difference(NamedTuple):
    """A remembered option for which the boot line has other words than those in force."""

    in_line: Sequence[str]
    in_force: Sequence[str]  # empty for an option that is off
    is_superseded: bool  # otherwise the line wins at the next start


def find(cluster: str, directory: StateDirectory, mountpoint: str) -> BootLine | None:
    """Returns the boot line of the node at this mountpoint, or None."""
    for listed, words in fstab_entries(cluster, directory):
        if os.path.normpath(listed) == mountpoint:
            return BootLine(fstab.FILE, words)
    file = ROOT_CONFIGURATION_DIR / f"{systemd.instance(mountpoint)}.conf"
    option_list = systemd.read_variables(file).get("ASPEN_OPTIONS")
    return BootLine(file, list(split_options([option_list]))) if option_list else None


def superseded(last: LastMount, line: Sequence[str]) -> list[str]:
    """Returns the words of a boot line that the next mount ignores."""
    if FORGET in line:
        return []
    in_line = _by_name(line)
    if last.superseded is None:
        # A release that recorded nothing has written the file, so either side may be the newer one. Opening a
        # listener is the mistake that does harm.
        closed = _LISTENERS.keys() - _by_name(last.options).keys()
        names = [name for listener in closed & in_line.keys() for name in _LISTENERS[listener]]
    else:
        names = [name for name, words in _by_name(last.superseded).items() if in_line.get(name) == words]
    return [word for word in line if remembered_name(word) in names]


def remember(cluster: str, directory: StateDirectory, mount: LastMount) -> None:
    """Saves a mount that has succeeded, with the words that are superseded from now on. Raises OSError."""
    last = last_mount.find(directory)
    line = find(cluster, directory, mount.mountpoint)
    words: list[str] = []
    if last is not None and line is not None and FORGET not in line.words:
        changed = {remembered_name(word) for word in {*last.options} ^ {*mount.options}} - {None}
        earlier = superseded(last, line.words)
        words = [word for word in line.words if word in earlier or remembered_name(word) in changed]
    last_mount.write(directory, mount._replace(superseded=tuple(words)))


def differences(last: LastMount, line: Sequence[str]) -> Iterator[Difference]:
    ignored = superseded(last, line)
    remembered = _by_name(last.options)
    for name, in_line in _by_name(line).items():
        in_force = remembered.get(name, [])
        if {*effective_words(in_line)} != {*in_force}:
            yield Difference(in_line, in_force, in_line[0] in ignored)


def without(words: Iterable[str], ignored: Iterable[str]) -> list[str]:
    """Returns the words of a command line without one copy of each ignored word.

    mount(8) appends the options of -o to those of fstab, so a word that is also typed still counts.
    """
    left = list(words)
    for word in ignored:
        if word in left:
            left.remove(word)
    return left


def _by_name(words: Iterable[str]) -> Mapping[str, list[str]]:
    """Maps the name of each remembered option to its words. Only a repeatable option has several."""
    grouped = defaultdict(list)
    for word in words:
        if name := remembered_name(word):
            grouped[name].append(word)
    return dict(grouped)


def fstab_entries(cluster: str, directory: StateDirectory) -> Iterator[tuple[str, Sequence[str]]]:
    """Yields the mountpoint and options of each line in fstab(5) for this node."""
    for line in fstab.lines():
        if line.fs_type == "aspen" and line.spec.partition(":")[0] in (cluster, "."):
            words = list(split_options([line.options]))
            named = [word for word in words if word.startswith("state_dir=")]
            is_client = any(word.startswith("client=") for word in words)
            is_implied = not named and not is_client and is_default(directory)
            if is_implied or named == [f"state_dir={directory.path}"]:
                yield line.mountpoint, words


def is_default(directory: StateDirectory) -> bool:
    """Whether this is the user's default state directory, which needs no `state_dir=` even at boot."""
    try:
        return directory.path == default_state_path(os.environ, os.geteuid())
    except errors.InvalidArgument:  # this user has no home
        return False
