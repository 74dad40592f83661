"""Reads and writes SOPS files (getsops.io) in the formats yaml, json, dotenv, ini and binary.

Start with `file.py`. A file is kept as text plus the positions of its values, so that an edit preserves its
layout. "The original" means the Go program `sops`. Error messages name a line or a key, never a value.
"""
