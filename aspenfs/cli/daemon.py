"""Runs the daemon: `python -m aspenfs.cli.daemon`, the command line by which tools find its process."""

import sys

from aspenfs.daemon.process import main

if __name__ == "__main__":
    sys.exit(main())
