"""The background tasks, events and control methods of files/."""
