"""Mount options: parsing them, remembering them, and reconciling them with fstab."""
