"""The audit trail of secrets on disk."""
