"""The applied state on disk: the LMDB database, the thread that writes it, and its checks."""
