"""What the mount shows in kv/."""
