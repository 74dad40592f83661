"""The records of the audit trail, and the hash chain that makes changes to them detectable."""
