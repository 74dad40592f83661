"""Installs and upgrades aspenfs on a host: system files, completion, and the package's steps."""
