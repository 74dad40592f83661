"""Git's smart protocol over HTTP, below /forge/<repo>.git/ (docs/dev/design/forge-http.md).

router.py         the routes: authentication, finding the repository, errors as HTTP statuses
exchange.py       request and response bodies as streams
upload_pack.py    clone and fetch, by `git upload-pack`
receive_pack.py   push, from the commands to the status report
checks.py         check results from CI systems
"""

from aspenfs.features.forge.web.smart.router import routes

__all__ = ["routes"]
