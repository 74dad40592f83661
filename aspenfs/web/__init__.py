"""The daemon's HTTP server, shared by all features: h11 on trio, with Starlette routes.

This package decides who may connect and how long a client may take; the routes come from the features. Start
with `server.py`. The metrics address (`metrics_endpoint.py`) is another instance of that server.
"""
