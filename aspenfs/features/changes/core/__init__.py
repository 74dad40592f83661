"""Folds changes into lines, and gives each line its fields."""
