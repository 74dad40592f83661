"""The framework for web pages, to which features add their sections (docs/dev/design/forge-pages.md).

In the daemon:

    route.py      takes every path that belongs to no API; imports the rest on the first request
    site.py       the application: headers, errors, sign-in, the cluster's page
    visit.py      one request: path, query and form, and the check of the form's origin
    sessions.py   the session cookie
    renderers.py  the pool of processes that render templates to HTML

In the rendering processes, which alone import Jinja2, Pygments and markdown-it-py:

    process.py    the main loop
    filters.py    template filters for times, counts and URLs
    markup.py     syntax highlighting and Markdown, within a budget of CPU time
"""
