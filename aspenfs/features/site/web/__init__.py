"""The framework for web pages, to which features add their sections (docs/dev/design/forge-pages.md).

Start with `site.py`. The daemon handles sign-in, forms and errors. Templates are rendered in child processes
(`process.py`), which alone import Jinja2, Pygments and markdown-it-py.
"""
