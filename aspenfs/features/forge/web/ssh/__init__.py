"""Git through the host's sshd (docs/dev/design/forge-ssh.md). Start with `commands.py`."""
