"""The parts of the forge that use the host's disk, run git, work in the background or answer control methods.

All incoming objects pass `host.py`, which verifies and stores them. Git runs on temporary copies of
repositories, for fetches, merges, mirrors and garbage collection.
"""
