"""The page /audit."""
