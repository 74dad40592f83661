"""Carries connections over Iroh's QUIC, in a process of its own (docs/dev/design/iroh.md)."""
