"""Git refs: atomic updates, ancestry checks, the default branch, the reflog, tags and the packed-refs
file.
"""
