"""The answers of `aspen access`: who holds which credentials, and what those may do."""
