"""The directory forge/NAME.git/: a bare repository that git uses by path (docs/dev/design/forge.md)."""
