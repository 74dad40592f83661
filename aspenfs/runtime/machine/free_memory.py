"""Memory that was freed, given back to the system.

The daemon runs with malloc settings that keep freed memory for the next large write (`cli/mount.py`). After a
rare peak that is a loss: whoever caused one calls `give_back` when it is over.
"""

import ctypes


def give_back() -> None:
    """malloc_trim(3): some milliseconds for each 100 MiB, without the interpreter's lock.

    C libraries other than glibc have no such call, and keep little.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(ctypes.c_size_t(0))
