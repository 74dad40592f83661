"""The forge's side of the host: files on its disk, and git as a process.

host.py        the one way in for objects; with spool.py, bytes that belong to one host
indexing.py    verifying packs; with bounded.py, pack_reader.py (dulwich) and strictness.py (fsck)
copies.py      a repository on the host's disk for git; with pack_cache.py and processes.py
upkeep.py      background work: packing.py, collecting.py (both use scratch.py) and mirroring.py
merging.py     merge commits of patches
service.py     what commands, routes and background work are given
smart/         git's own protocol
pages/         the web pages
tokens.py      who a client of those two is
"""
