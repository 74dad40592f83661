"""systemd's own parser, as a judge of environment files."""

import ctypes
import itertools
from pathlib import Path

from tests.support.machine import leave_out_for


def by_systemd(path):
    """Calls the two functions by which the service manager reads an EnvironmentFile=."""
    places = "lib/*", "lib*"  # that of Debian 12, and those of Fedora, RHEL and Ubuntu 22.04
    files = [
        file for place in places for file in Path("/usr").glob(f"{place}/systemd/libsystemd-shared-*.so")
    ]
    if not files:
        leave_out_for("systemd's library (Debian's package libsystemd-shared)")
    library = ctypes.CDLL(str(max(files)))
    found = ctypes.POINTER(ctypes.c_char_p)()
    assert library.load_env_file(None, bytes(path), ctypes.byref(found)) >= 0
    library.strv_env_clean_with_callback(found, None, None)
    return list(itertools.takewhile(bool, found))
