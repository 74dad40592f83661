"""Git's smart protocol over HTTP, below /forge/<repo>.git/ (docs/design/forge-http.md).

routing.py     the routes: who asks, which repository, and errors as statuses
exchange.py    a request's body and its answer as streams
fetching.py    clone and fetch, by `git upload-pack`
pushing.py     a push, from its commands to its report
commands.py    the lines before the pack of a push
quarantine.py  the pack of a push, until it is stored
checks.py      results of checks from CI systems
"""

from aspenfs.runtime.forge.smart.routing import routes

__all__ = ["routes"]
