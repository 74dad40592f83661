"""What the daemon's event loop runs on: descriptors, timers, recurring work and listeners."""
