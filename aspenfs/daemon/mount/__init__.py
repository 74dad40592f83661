"""What a member or client gives to its mount: callers, inotify, reads in an outage, subtrees."""
