"""Connections between nodes: addresses, certificates, admission, frames and links."""
