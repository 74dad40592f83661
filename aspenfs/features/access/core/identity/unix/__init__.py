"""The Unix accounts and groups that are linked to identities, or share their names."""
