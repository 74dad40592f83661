"""The PKI secrets engine: a certificate authority with CRLs and OCSP (RFC 5280, RFC 6960), under Vault's
paths.

    engine.py, schemas.py         the routes, and the fields of each request
    roles.py, role_checks.py      roles, and their enforcement on every requested name
    issue.py, intermediates.py    leaf certificates, and certificates for other CAs
    generate.py, imports.py       new issuers, and imported ones
    issuers.py, key_requests.py   management of issuers and their keys
    revocation.py                 revocation; crl.py and ocsp.py publish it
    fetch.py                      public reads of certificates and CRLs
    tidy.py                       removal of expired certificates
    state.py, authority.py        issuers and keys: as stored, and as parsed
    mount.py                      the storage and caches that all handlers of a mount share
"""

from aspenfs.features.secrets.core.pki.engine import PkiEngine

__all__ = ["PkiEngine"]
