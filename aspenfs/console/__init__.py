"""What all commands share: the client of the control socket, options, output, tables and progress."""
