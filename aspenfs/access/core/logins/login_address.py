"""Where a person reaches the pages and logs in. Links and printed logins are made from this record."""

import shlex
from typing import Final, NamedTuple

HTTPS_CA: Final = "aspen-https"  # the path of the PKI engine that `aspen setup` creates


class LoginAddress(NamedTuple):
    """`url` is "" if none is known. `ca_fingerprint` is set if the certificate there is from `aspen setup`.

    `note` tells the administrator why the address may not work. `needs_ca_file`: it has another private CA.
    """

    url: str
    ca_fingerprint: str = ""
    note: str = ""
    needs_ca_file: bool = False

    def command(self, user: str) -> str:
        words = ["aspen", "login", self.url or "ADDRESS", "--user", user, "--git"]
        if self.ca_fingerprint:
            words += ["--ca-fingerprint", self.ca_fingerprint]
        elif self.needs_ca_file:
            words += ["--ca-cert", "FILE"]
        return shlex.join(words)


async def as_visited(origin: str) -> LoginAddress:
    """Returns the visitor's own address: the `AccessCore.login_address` of a core without a host."""
    return LoginAddress(origin)
