"""The earlier values of keys: listing, rolling back and erasing them."""
