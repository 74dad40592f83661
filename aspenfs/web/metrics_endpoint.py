"""The address of `-o metrics=`, which serves the file `cluster/metrics` to Prometheus without a token.

It listens only on loopback, because the metrics reveal names and sizes. In return it answers also while the
node is sealed or has no quorum. Other hosts scrape /api/v1/metrics
(`features/cluster_status/web/metrics.py`).
"""

from collections.abc import Callable
from typing import Any, Final

import trio

from aspenfs.cluster.peers import addresses
from aspenfs.errors import InvalidArgument
from aspenfs.host.ports import Ports
from aspenfs.limits import METRICS_CONNECTIONS_MAX
from aspenfs.web.server import HttpServer

CONTENT_TYPE: Final = b"text/plain; version=0.0.4; charset=utf-8"


def check(text: str) -> str:
    """Returns the normalized HOST:PORT. Raises InvalidArgument unless HOST is a loopback address."""
    where = addresses.parse_tcp(text, listen=True)
    if not where.is_loopback:
        raise InvalidArgument(
            f"{text!r}: metrics are served on a loopback address, such as 127.0.0.1:9420; "
            "other hosts scrape /api/v1/metrics at the address of http="
        )
    return str(where)


async def serve(
    where: str,
    text: Callable[[], str],
    ports: Ports | None = None,
    *,
    task_status: Any = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serves metrics on `where` until cancelled, calling `text` for each response. Raises Busy if it cannot
    listen.
    """
    # Not at the first scrape, since an upgrade may have replaced these modules by then.
    from starlette.responses import Response
    from starlette.routing import Route

    import aspenfs.web.worker  # noqa: F401

    async def answer(_: object) -> Response:
        return Response(text(), media_type=CONTENT_TYPE.decode())

    server = HttpServer(lambda: [Route("/metrics", answer), Route("/", answer)], METRICS_CONNECTIONS_MAX)
    await server.serve_tcp(where, name="metrics", ports=ports, task_status=task_status)
