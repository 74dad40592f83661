"""Runs `upgrade_checks.py` for the mounts of the Debian package, before dpkg unpacks a new one.

The package's preinst calls it without arguments, as root, from a temporary copy of the new build. Like
`package_upgrade.py` it then reads only /proc, and calls itself as each keeper's user, with the state
directory as its argument. It exits 1 if a mount must not be upgraded yet.
"""

import sys
from pathlib import Path

from aspenfs import errors
from aspenfs.cli.installation import upgrade_checks
from aspenfs.cli.installation.package_upgrade import check_mounts, node_processes
from aspenfs.cli.mounts.keeper_client import KeptMount
from aspenfs.host.state_directory.paths import StateDirectory


def _check_mount(directory: StateDirectory) -> int:
    try:
        if KeptMount.find(directory):
            upgrade_checks.check(directory)
    except errors.AspenError as error:
        print(error)
        return 1
    return 0


def main() -> int:
    if sys.argv[1:]:
        return _check_mount(StateDirectory(Path(sys.argv[1])))
    check = [sys.executable, "-I", "-B", "-m", "aspenfs.cli.installation.package_check"]
    return 0 if check_mounts(list(node_processes()), check) else 1


if __name__ == "__main__":
    sys.exit(main())
