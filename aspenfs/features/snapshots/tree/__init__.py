"""The directory .snapshots of a mount."""
