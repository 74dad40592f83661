"""The rules of the forge: git repositories stored as rows and chunks, with refs that change through the log.

This code does no I/O of its own: it uses the store and the interfaces in `ports.py` and `git_runner.py`.

    repositories.py   creating, finding, renaming and deleting repositories; repository.py is one of them
    refs/             ref updates, the reflog, tags, packed-refs
    objects/          storing and reading git objects
    tracker/          issues and patches
    policy.py         access rights and ref rules; with policy_file.py and branch_protection.py
    history.py        commits, trees, logs, diffs and blame, for browsing
    rows.py           the layout of the keyspace; consistency_check.py verifies it
"""
