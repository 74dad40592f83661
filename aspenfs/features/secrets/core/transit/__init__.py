"""The transit engine: encrypts, signs and hashes data for clients, which never see the keys.

Start with `engine.py`, which maps each of Vault's paths to its handler.
"""

from aspenfs.features.secrets.core.transit.engine import TransitEngine

__all__ = ["TransitEngine"]
