"""The daemon's entry point, `python -m aspenfs.cli.daemon`. Tools find the daemon's process by that command
line.
"""

import sys

from aspenfs.daemon.process import main

if __name__ == "__main__":
    sys.exit(main())
