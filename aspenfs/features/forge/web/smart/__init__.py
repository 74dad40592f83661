"""Git's smart protocol over HTTP, below /forge/NAME.git/ and /NAME.git/.

It serves clones, fetches and pushes, and takes check results from CI systems. Start with `router.py`.
"""

from aspenfs.features.forge.web.smart.router import routes

__all__ = ["routes"]
