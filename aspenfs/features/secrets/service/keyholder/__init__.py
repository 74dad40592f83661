"""The key process, which holds the root key and the keyring, and the daemon's client for it.

process.py      the process: its memory is neither swapped nor dumped; it serves one request at a time
files.py        unsealing with a key file, inside that process
client.py       starts the process, sends requests and detects its exit
frames.py       the wire format between the two
auto_unseal.py  unseals at startup for the mount option `unseal=FILE`
"""
