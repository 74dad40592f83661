"""The HTTP addresses of the daemon: one server for all trees, by hypercorn on trio, with Starlette's routes.

Belongs here: who may connect, how long a client may take, and Vault's API. Not here: what is asked for. The
routes of a tree come from its record (`TreeRecord.routes`); secrets are answered by `secrets/core.py`.

    front.py        the addresses
    connections.py  the clients of one, and who waits or gives way at their bound
    client.py       a client's stream, which never waits for it for ever
    certificate.py  TLS, with a certificate that somebody renews
    worker.py       hypercorn and Starlette; imported with the first connection
    body.py         a request's body, as JSON, within bounds
    vault.py        Vault's API: a request of HTTP as one of the secrets engine
    envelope.py     and its answer as Vault words it
"""
