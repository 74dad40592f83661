"""The commands that attach, remount, restart, sync, stop and unmount this host's mount."""
