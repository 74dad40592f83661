"""Outgoing HTTP: one client for the daemon's event loop, one for commands, and the rules that both share.

Neither follows a redirect or reads variables such as `https_proxy`, so a token reaches only the address that
it is for. Requests to an object store are botocore's, and follow the settings of AWS (`chunks/bucket/`).
"""
