"""Topics over HTTP: the web pages (docs/events/topics.md), and the API (docs/events/http.md)."""
