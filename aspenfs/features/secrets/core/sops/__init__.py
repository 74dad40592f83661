"""Reads and writes SOPS files (getsops.io) in the formats yaml, json, dotenv, ini and binary.

    file.py               encrypts, decrypts, edits and rotates a whole file; the MAC
    bootstrap.py          the file that a node reads at startup
    formats.py            selects a format by name, and converts between formats
    document.py           a file as text plus the positions of its values, which preserves its layout
    *_document.py         the parser and writer of each format
    yaml_events.py        YAML parsing and alias expansion
    yaml_scalars.py       YAML scalars
    flat_metadata.py      the metadata in formats without nesting
    values.py             value types, and the encryption of one value
    selection.py          the rules that select the values to encrypt
    metadata.py           the `sops` section of a file
    data_keys.py          wraps and unwraps the data key
    creation_rules.py     the creation rules of a .sops.yaml

"The original" means the Go program `sops`. Error messages name a line or a key, never a value.
"""
