"""What the mount shows in secrets/. Each user appears to own the secrets that the policies allow that user.

`tree.py` dispatches each path to the view of its engine; `engine_view.py` has the interface of a view.
"""
