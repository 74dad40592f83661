"""Speculative writes: transactions that a node accepts at once and proposes to the log afterwards."""
