"""The route at which a login learns the addresses of all members."""
