"""Simulated clients of keys, files, topics and events, and the code that hosts these services on a
simulated process.
"""
