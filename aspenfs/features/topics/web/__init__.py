"""The web pages of topics (docs/events/pages.md), as a section of the site in `features/site/web/site.py`."""
