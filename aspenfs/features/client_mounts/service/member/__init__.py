"""What runs on a member: its sessions with clients. Start with `server.py`."""
