"""Formats of encrypted files, keys and certificates, without input or output."""
