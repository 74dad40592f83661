"""Issues and patches: their data types, their rows, the operations on them, and pushes to refs/for/."""
