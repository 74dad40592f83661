"""Returns freed heap memory to the operating system.

The daemon runs with malloc settings that keep freed memory for the next large write (`cli/mount.py`). After a
rare peak that is wasteful, so code that causes one calls `give_back` afterwards.
"""

import ctypes


def give_back() -> None:
    """Returns freed memory to the system with malloc_trim(3); does nothing without glibc.

    Takes some milliseconds for each 100 MiB, without the interpreter lock. Other C libraries keep little.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(ctypes.c_size_t(0))
