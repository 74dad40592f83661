"""Reads and writes the age file format (c2sp.org/age), binary and armored.

Start with `file.py`. Each type of recipient (X25519, post-quantum, passphrase) has a recipient class that
wraps the file key, and an identity class that unwraps it.

Malformed or damaged input raises InvalidArgument, whose message begins with "armor", "header" or "payload".
AccessDenied means that none of the identities can decrypt the file.
"""
