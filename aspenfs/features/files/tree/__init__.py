"""What the mount shows in files/."""
