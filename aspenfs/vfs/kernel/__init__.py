"""What the kernel caches of the mount (names, attributes, listings, pages), and how that stays current."""
