"""The PKI engine: a certificate authority with CRLs and OCSP (RFC 5280, RFC 6960), under Vault's paths.

Start with `engine.py`, which maps each path to its handler.
"""

from aspenfs.features.secrets.core.pki.engine import PkiEngine

__all__ = ["PkiEngine"]
