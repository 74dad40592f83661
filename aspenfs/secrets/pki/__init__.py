"""PKI: issuers, certificates and what is needed to verify them, with Vault's paths (RFC 5280, RFC 6960).

engine.py        which path is answered by what
roles.py         what may be issued; rules.py enforces it on every name
issue.py         certificates for users          intermediates.py   for other issuers
generate.py      new issuers                     imports.py         issuers that somebody brings
revocation.py    what is revoked                 crl.py, ocsp.py    how others learn of it
authority.py     issuers and keys, parsed        mount.py           the rows of a mount
"""

from aspenfs.secrets.pki.engine import Pki

__all__ = ["Pki"]
