"""Web pages, without what any one tree shows in them (docs/design/forge-pages.md).

In the daemon:

    route.py      takes every path that is no API's; imports the rest with the first request
    site.py       the application: headers, errors, sign-in, the cluster's page
    visit.py      one request: path, query and form, and whether the form came from our own page
    sessions.py   the cookie
    renderers.py  the processes that turn a template and its values into HTML

In those processes, which alone import Jinja2, Pygments and markdown-it-py:

    process.py    the loop
    filters.py    times, sizes and addresses, for the templates
    markup.py     highlighting and Markdown, within a budget of processor time
"""
