"""What a member does for each call of a client: a function of that name, which takes the `ClientCall`."""
