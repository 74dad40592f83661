"""The keeper's entry point, `python -m aspenfs.cli.keeper STATE_DIR`. Tools find keepers by that command
line.
"""

import sys

from aspenfs.daemon.takeover.keeper import Keeper


def main() -> int:
    return Keeper(sys.argv[1]).run()


if __name__ == "__main__":
    sys.exit(main())
