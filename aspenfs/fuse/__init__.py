"""The FUSE side of a mount: requests, replies and notifications. This file imports `tap`, which must be
loaded before pyfuse3.
"""

from aspenfs.fuse import tap as tap
