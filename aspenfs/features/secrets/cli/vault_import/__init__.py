"""`aspen secrets import`: copies mounts, secrets, transit keys and policies from Vault or OpenBao."""
