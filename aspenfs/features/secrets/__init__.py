"""The feature secrets/: a secrets engine with Vault's API, policies and an audit trail."""
