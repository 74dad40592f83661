"""Git through the host's sshd. Start with `commands.py`."""
