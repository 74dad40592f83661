"""The state directory: its paths, its identity, its JSON files, and the refusal of a copy."""
