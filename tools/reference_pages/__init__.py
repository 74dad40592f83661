"""One module for each page that `tools/reference` writes. Its `blocks` yields the Markdown of the page."""
