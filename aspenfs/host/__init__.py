"""The local host: its disk, clock, entropy, memory and processes, and the state directory.

Small encodings that several packages share are here too.
"""
