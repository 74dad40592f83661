"""The events, background tasks and reports of secrets, and the texts of their fields."""
