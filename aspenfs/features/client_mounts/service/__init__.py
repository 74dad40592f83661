"""The member's sessions with its clients, and the client's connection to a member (`link.py`)."""
