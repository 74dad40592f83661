"""The control socket: its protocol and its server. The methods are in `runtime/methods`."""
