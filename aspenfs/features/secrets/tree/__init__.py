"""secrets/ as files. Each user appears to own the secrets that the policies allow that user to access.

tree.py           the tree, which dispatches each path to a view
engine_view.py    the interface of a view
request_files.py  files that take a request
kv.py, kv_history.py, pki.py, transit.py, plain_keys.py, system.py    the views
"""
