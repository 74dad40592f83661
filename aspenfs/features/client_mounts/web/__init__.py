"""What the web pages show of client mounts."""
