"""The rules of the secrets engine, modelled on Vault: sealed storage, KV, transit, PKI, policies and tokens.

Nothing in this folder touches a file, a socket, the system clock or the FUSE mount.

    request.py      the request and response types that all interfaces share
    router.py       the path of a request: authentication, policy check, engine, audit
    unsealed.py     the engines and stores that exist while the node is unsealed
    mounts.py       the mount table
    storage.py      an engine's rows, encrypted before they are proposed
    schema.py       routes and their fields; routes.py lists those of sys/ and auth/
    fields.py       parsers for the values of fields
    maintenance.py  expiry, and resealing after a key rotation
    seal/           the root key, the keyring, key shares and unsealing
    system/         the handlers of sys/
    auth/           policies, tokens, auth methods and secret leases
    audit/          audit records and their hash chain
    kv/, transit/, pki/    the engines
    age/, sops/            the two file formats
"""
