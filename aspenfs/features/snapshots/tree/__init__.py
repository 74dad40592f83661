"""The directory .snapshots of a mount, and what each snapshot shows of files/, kv/ and forge/."""
