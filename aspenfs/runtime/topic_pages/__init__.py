"""The web pages of topics (docs/events/pages.md), on top of `runtime/pages/`."""
