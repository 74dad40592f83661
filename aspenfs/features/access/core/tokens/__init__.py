"""Tokens, and what ends with them: secret leases and wrapped responses."""
