"""State transfer: sends the whole state to a node that is too far behind the log, and computes its digest."""
