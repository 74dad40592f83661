"""The key process, the audit trail on disk, and the control methods of access control."""
