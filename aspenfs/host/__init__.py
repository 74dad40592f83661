"""The local host: disk, clock, entropy, memory, processes, the state directory, and small shared
encodings.
"""
