"""The bytes of files, repositories and messages, stored as chunks under their digests: on this node's
disk, on other nodes, and in object stores.
"""
