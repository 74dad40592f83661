"""A real mount that serves Vault's API."""

from typing import Any

import hvac
import hvac.exceptions

from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port


class Api:
    """A mount with an HTTP address, made and unsealed through it."""

    def __init__(self) -> None:
        self.url = f"http://127.0.0.1:{free_port()}"
        self.mount = Mount(f"http={self.url.removeprefix('http://')}").start()
        self.client = hvac.Client(self.url)
        made = self.client.sys.initialize(secret_shares=3, secret_threshold=2)
        self.keys, self.token = made["keys_base64"], made["root_token"]
        self.client.token = self.token

    def as_token(self, **limits: Any) -> hvac.Client:
        """A client with a new token."""
        made = self.client.auth.token.create(**limits)
        return hvac.Client(self.url, made["auth"]["client_token"])
