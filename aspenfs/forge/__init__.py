"""The forge: git repositories as rows and chunks, with refs that are decided once for all hosts.

Pure rules over the ports of `ports.py` and `git.py`. `views/forge/` shows them as files, and
`runtime/forge/` runs git.

    repositories    forge.py (all of them), repository.py (one), names.py, rows.py, checking.py, remotes.py
    refs            changing.py (the one way in which they change), plan.py, ancestry.py, reflog.py, packed.py
    policy          policy.py, policy_file.py, requirements.py (approvals and checks)
    collaboration   items.py (the nouns), ledger.py (their rows), tracker.py (the verbs), proposing.py,
                    texts.py
    storing objects stored.py, loose.py, small_packs.py, links.py, collection.py
    reading objects reading.py, objects.py, large.py, history.py, recent.py
"""
