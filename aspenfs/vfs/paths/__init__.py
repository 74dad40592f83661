"""Keeps a system call from acting on a path that another host has changed."""
