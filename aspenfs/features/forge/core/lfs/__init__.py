"""Git LFS: pointers, the objects that they name, and locks of paths (docs/dev/design/forge.md)."""
