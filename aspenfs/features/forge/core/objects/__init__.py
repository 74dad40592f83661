"""Git objects: the pack and loose formats, their storage in chunks, lookup by id, and the state of garbage
collection.
"""
