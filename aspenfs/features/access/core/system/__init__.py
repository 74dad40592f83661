"""The handlers of Vault's sys/ paths: init, unseal, rekey, mounts, policies, audit devices and health."""
