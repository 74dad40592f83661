"""The age file format (c2sp.org/age), binary and armored, with X25519, post-quantum and passphrase
recipients.

    file.py             encrypts and decrypts a whole file as a stream
    header.py           the stanzas that wrap the file key, and their MAC
    payload.py          the encrypted data after the header
    armor.py            the ASCII encoding of a file
    x25519.py           the recipient types: each has a recipient class that wraps the file key,
    hybrid.py           and an identity class that unwraps it
    scrypt.py
    keys.py             parses files of identities and recipients
    bech32.py           the text encoding of keys
    stream_reader.py    a buffered reader over an iterable of bytes

Malformed or damaged input raises InvalidArgument, whose message begins with "armor", "header" or "payload".
AccessDenied means that none of the identities can decrypt the file.
"""
