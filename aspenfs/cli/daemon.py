"""The daemon's entry point, `python -m aspenfs.cli.daemon`. Tools find the daemon's process by that command
line.
"""

import gc
import sys

from aspenfs.host.installation import installation_guard

if __name__ == "__main__":
    installation_guard.pin()  # before the imports, during which an installer may be at work too
    gc.disable()  # until they are done

from aspenfs.daemon.process import main

if __name__ == "__main__":
    sys.exit(main())
