"""What the mount shows in topics/: topics and consumer groups as files (docs/events/files.md).

Writing these files publishes or acknowledges messages, and reading them consumes. Start with `tree.py`.
"""
