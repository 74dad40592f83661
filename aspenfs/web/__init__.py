"""The daemon's HTTP server, shared by all features: hypercorn on trio, with Starlette routes.

This package decides who may connect and how long a client may take. The routes come from the features.

    server.py             listens on the unix socket and the TCP address
    connection.py         one client's stream, with timeouts
    connection_limits.py  limits on connections and requests; eviction of idle connections
    certificate.py        TLS, with a certificate that is reloaded when it is renewed
    worker.py             hypercorn and Starlette; imported at the first connection
    pacer.py              keeps HTTP work from delaying FUSE requests
    json_body.py          reads and parses request bodies within limits
    metrics_endpoint.py   a separate, minimal server for Prometheus
"""
