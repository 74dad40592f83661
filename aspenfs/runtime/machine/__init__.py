"""This machine as the other rooms use it: disk, clock, entropy, memory, and the state directory's identity.
"""
