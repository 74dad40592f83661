"""The trash, which keeps removed files for a while and restores them (docs/dev/design/files.md).

These alternatives were rejected:

- *A visible directory into which names are moved* loses the protection by the directories above a file. Every
  unlink on every host would change that directory, and would look like a rename in events.
- *The process id alone* does not separate a program's journals from its accident, and splits `find -exec rm`.
- *The process group* joins all commands of a script, among them its `git commit`.
- *A path in each item* would cost each unlink a search for the names of its directories.
"""
