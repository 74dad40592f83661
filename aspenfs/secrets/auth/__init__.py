"""Who may do what: policies, the tokens and users that have them, logins, wrapped answers and leases.

hcl.py, rules.py        what Vault's policies are written in, and what they say of a path
policy.py, policies.py  whether the policies of a caller allow a request; how they are stored
parameters.py           whether a rule allows the fields of a request
tokens.py               auth/token, with new_token.py, token_roles.py, token_rows.py, batch.py and cutoffs.py
users.py                auth/unix: who the kernel reports
approle.py              auth/approle, with secret_ids.py
wrapping.py             sys/wrapping: answers that can be fetched once
leases.py               sys/leases: what ends by itself
addresses.py, digests.py, names.py, role_fields.py    what several of them need
"""
