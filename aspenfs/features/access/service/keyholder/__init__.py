"""The key process, which holds the root key and the keyring, and the daemon's client for it.

The process serves one request at a time, and its memory is neither swapped nor dumped. Unsealing at startup,
for the mount option `unseal=FILE` and after a takeover, is here too.
"""
