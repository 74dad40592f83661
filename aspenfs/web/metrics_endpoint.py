"""The address of `-o metrics=`, which serves the file `cluster/metrics` and health probes without a token.

So it answers also while the node is sealed or has no quorum. The metrics reveal names and sizes to whoever
reaches the address; /api/v1/metrics (`features/cluster_status/web/metrics.py`) serves them for a token.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

import trio

from aspenfs.cluster.peers import addresses
from aspenfs.host.loop.ports import Ports
from aspenfs.limits import METRICS_CONNECTIONS_MAX
from aspenfs.monitoring import serving
from aspenfs.web.server import HttpServer

CONTENT_TYPE: Final = b"text/plain; version=0.0.4; charset=utf-8"
# The checks of each probe, with the figure of the status that each needs to be zero, or not zero.
PROBES: Final[Mapping[str, Mapping[str, tuple[str, bool]]]] = {
    "/livez": {},
    "/readyz": {name: serving.CHECKS[name][:2] for name in serving.READINESS},
    "/health": {"problems": ("problems", False)},
}


def check(text: str) -> str:
    """Returns the normalized HOST:PORT. Raises InvalidArgument."""
    return str(addresses.parse_tcp(text, listen=True))


async def serve(
    where: str,
    text: Callable[[], str],
    ports: Ports | None = None,
    figures: Callable[[], Mapping[str, float]] = lambda: {},
    *,
    task_status: Any = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serves metrics on `where` until cancelled, calling `text` for each scrape and `figures` for each probe.
    Raises Busy if it cannot listen.
    """
    # Not at the first scrape, since an upgrade may have replaced these modules by then.
    from starlette.requests import Request
    from starlette.responses import PlainTextResponse, Response
    from starlette.routing import Route

    import aspenfs.web.worker  # noqa: F401

    async def answer(_: object) -> Response:
        return Response(text(), media_type=CONTENT_TYPE.decode())

    async def probe(request: Request) -> Response:
        checks = PROBES[request.scope["path"]]
        excluded = request.query_params.getlist("exclude")
        current_figures = figures() if checks else {}
        failed = [
            f"[-]{name} failed\n"
            for name, (figure, wanted) in checks.items()
            if name not in excluded and bool(current_figures.get(figure)) != wanted
        ]
        return PlainTextResponse("".join(failed) or "ok\n", 503 if failed else 200)

    routes = [Route("/metrics", answer), Route("/", answer), *(Route(path, probe) for path in PROBES)]
    server = HttpServer(routes=lambda: routes, connections_max=METRICS_CONNECTIONS_MAX)
    await server.serve_tcp(where, name="metrics", ports=ports, task_status=task_status)
