"""Runs git, and keeps the packs and copies of repositories that it needs on this host."""
