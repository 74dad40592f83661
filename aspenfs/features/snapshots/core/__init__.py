"""The list of snapshots, their schedule, the space that they take, and the check of their rows."""
