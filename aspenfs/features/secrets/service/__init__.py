"""The processes, background tasks, events and control methods of the secrets engine."""
