"""The server of etcd's API. `supervisor.py`, `methods.py` and `permits.py` run in the daemon, the rest in
the server's own process, on asyncio.
"""
