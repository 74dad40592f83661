"""Speaks the FUSE protocol with the kernel: requests, replies and notifications.

Start with `operations.py`. This file imports `tap`, which must be loaded before pyfuse3.
"""

from aspenfs.fuse import tap as tap
