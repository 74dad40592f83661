"""The table of the auth methods that can be mounted, by type. `method.py` tells how to add one."""

from collections.abc import Mapping
from typing import Final

from aspenfs.features.access.core.logins import approle, userpass
from aspenfs.features.access.core.logins.cert import method as cert
from aspenfs.features.access.core.logins.jwt import method as jwt
from aspenfs.features.access.core.logins.method import AuthMethodType

METHODS: Final[Mapping[str, AuthMethodType]] = {
    "approle": approle.METHOD,
    "cert": cert.METHOD,
    "jwt": jwt.METHOD,
    "oidc": jwt.METHOD,
    "userpass": userpass.METHOD,
}
