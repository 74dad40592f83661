"""The framework for web pages, to which features add their sections.

Start with `site.py`. The daemon handles sign-in, forms (`forms.py`, `sent_forms.py`) and errors. Templates
are rendered in child processes (`process.py`), which alone import Jinja2, Pygments and markdown-it-py.

A thread would not do, since a lexer's regular expression can hold the interpreter lock for minutes. The pages
have these defences:

- Forms of other sites: only POST changes anything, apart from the callback of OIDC. It needs
  `Sec-Fetch-Site: same-origin` or, without that header, the site's own `Origin`; sign-in too.
- Markup in users' text: templates escape every value; Markdown has no schemes but http, https and mailto; its
  raw HTML is cut down to a list of tags and attributes; the CSP allows no script, inline style or framing.
  A few pages have one constant script each, which the CSP admits by its hash: an invitation's, those with a
  button *Copy*, those with the forge's comments, and a secret's editor after a refusal.
- Active files: downloads are plain text, raster pictures or attachments, with `nosniff` and a CSP sandbox;
  SVG has its own type only for `Sec-Fetch-Dest: image`.
- Code that reads differently from how it runs: files and diffs show control characters and bidirectional
  overrides as `U+202E`.
- Secrets: the daemon puts them into a page after rendering, and only for a POST after a recent sign-in.
- DNS rebinding to a tunnel: the user of the unix socket is not signed in; only a token counts.
- Redirects to other sites: the address after sign-in must be a local path.
"""
