"""The Raft algorithm, by which nodes agree on one log. Start with `node.py` and `replica.py`.

Pure: this folder has no clock, socket, file or randomness of its own.
"""
