"""Shows each kind of engine as files. `engine_view.py` has their interface."""
