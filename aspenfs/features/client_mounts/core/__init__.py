"""What an export is, the credentials of its clients, and the messages between a client and a member."""
