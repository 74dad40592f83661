"""The web pages of topics (docs/events/topics.md), a section of the site in `features/site/web/site.py`."""
