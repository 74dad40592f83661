"""Topics over HTTP: the web pages (docs/topics.md), and the API (docs/reference/topics.md)."""
