"""The applied state on disk: the LMDB database, the thread that writes it, its checks, and salvaging its
rows.
"""
