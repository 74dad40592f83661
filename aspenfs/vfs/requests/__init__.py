"""Answers the kernel's requests from the trees, with one module for each kind. `filesystem.py` joins them."""
