"""The rules of the forge: git repositories stored as rows and chunks, with refs that change through the log.

Start with `repository.py`. This code does no I/O of its own: it uses the store and the interfaces in
`ports.py` and `git_runner.py`. See docs/dev/design/forge.md.
"""
