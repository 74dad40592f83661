"""What the mount shows in topics/: topics and consumer groups as files (docs/reference/topics.md).

Writing these files publishes or acknowledges messages, and reading them consumes. Start with `tree.py`.
"""
