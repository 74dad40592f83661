"""What the mount shows in cluster/."""
