"""topics/ as files."""
