"""Collects the changes that a caller may see."""
