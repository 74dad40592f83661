"""The transit secrets engine: encrypts, signs and hashes data for clients, which never see the keys.

engine.py, routes.py        dispatch, and the fields of each of Vault's paths
encryption.py, signatures.py, hash_and_random.py    the handlers of the cryptographic operations
key_management.py, key_import.py                    the handlers that manage keys
backup.py, vault_export.py  Vault's formats for backups and exports of keys
batch.py                    batch requests, and the `vault:v1:…` prefix
keystore.py, keys.py        keys in the replicated store, and their stored form
keytypes.py                 the supported key types
material.py, symmetric.py, asymmetric.py            the ciphers and signature algorithms
"""

from aspenfs.features.secrets.core.transit.engine import TransitEngine

__all__ = ["TransitEngine"]
