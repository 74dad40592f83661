"""The web pages of secrets and keys. Start with `section.py`.

Values are read and changed by requests of Vault's API, with the visitor's token. Like the mount, the pages
take names, also those of fields, from the engine's rows after a check of the policies. So the audit trail has
a read of a secret only when somebody has revealed or changed it.
"""
