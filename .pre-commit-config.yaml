# `pre-commit install` runs these before each commit. They use the locked tools in .venv; pre-commit fetches nothing.
repos:
  - repo: local
    hooks:
      - id: check
        name: format, lint, import rules, types
        entry: tools/check
        language: system
        files: \.py$|^pyproject\.toml$|^tools/
        pass_filenames: false
      - id: docs
        name: links, names and line width in the docs
        entry: tools/test --fast tests/test_docs.py -q
        language: system
        types: [markdown]
        pass_filenames: false
