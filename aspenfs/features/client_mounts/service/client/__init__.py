"""What runs on a client: its link to a member, its login, and its caches."""
