"""Sealing and unsealing: the root key, the keyring, key shares, initialization and unseal files."""
