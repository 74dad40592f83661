"""Parses and prints text, names, sizes, times and JSON. It uses no clock, file or socket."""
