"""The trees of a client mount, whose calls go to a member. The member's side is in `service/`."""
