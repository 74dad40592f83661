"""Authentication and authorization: policies, tokens, auth methods, response wrapping and secret leases.

hcl.py, rules.py    the syntax of Vault's policies, and their rules
policy.py           evaluates a caller's policies for a request; parameters.py checks its fields
policy_store.py     stores policies
tokens.py           auth/token, with new_token.py, token_roles.py, token_rows.py, batch_tokens.py
                    and cutoffs.py
users.py            auth/unix: policies by uid and gid
approle.py          auth/approle, with secret_ids.py
wrapping.py         sys/wrapping: responses that can be fetched once
leases.py           sys/leases: secret leases
addresses.py, digests.py, names.py, role_fields.py    shared by several of these
"""
