"""Runs `upgrade_checks.py` for the mounts of the Debian package, before dpkg unpacks a new one.

The package's preinst calls it without arguments, as root, from a temporary copy of the new build. Like
`package_upgrade.py` it then reads only /proc, and calls itself as each keeper's user, with the state
directory as its argument. It exits 1 if a mount must not be upgraded yet.
"""

import sys
from pathlib import Path

from aspenfs import errors
from aspenfs.cli import upgrade_checks
from aspenfs.cli.keeper_client import KeptMount
from aspenfs.cli.package_upgrade import check_mounts, node_processes
from aspenfs.host.paths import StateDirectory


def _check_mount(directory: StateDirectory) -> int:
    try:
        if kept_mount := KeptMount.find(directory):
            upgrade_checks.check(directory, kept_mount.options)
    except errors.AspenError as error:
        print(error)
        return 1
    return 0


def main() -> int:
    if sys.argv[1:]:
        return _check_mount(StateDirectory(Path(sys.argv[1])))
    check = [sys.executable, "-I", "-B", "-m", "aspenfs.cli.package_check"]
    return 0 if check_mounts(list(node_processes()), check) else 1


if __name__ == "__main__":
    sys.exit(main())
