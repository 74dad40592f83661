"""The forge over HTTP: git's smart protocol and the web pages."""
