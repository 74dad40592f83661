"""The control socket: its protocol and its server. The methods are in the features' `rpc.py` modules."""
