"""The secrets engines: KV, transit, PKI, SSH, and the keys of kv/ by policy. `engines.py` lists them."""
