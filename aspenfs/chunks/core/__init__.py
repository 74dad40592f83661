"""The rules of chunks: their reference counts, their locations, and when one may be collected.

Features use them through `refcounted_chunks.py`.
"""
