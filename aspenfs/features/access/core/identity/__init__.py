"""Identity: one entity for a person or machine behind its logins, with aliases and groups.

`rows.py` stores them, and `index.py` reads their relations without the keys. `people.py` finds the entity
of a caller. `engine.py` serves Vault's paths below identity/.
"""
