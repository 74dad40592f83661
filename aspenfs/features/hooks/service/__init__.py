"""Runs hooks in the daemon: chooses each hook's node, and delivers its events to a handler.

A handler is a program, a webhook, a topic or another cluster. Start with `service.py`; nothing runs until
there is a hook or a ticket. See docs/dev/design/events.md.
"""
