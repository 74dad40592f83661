"""Vault's HTTP API."""
