"""The table of the auth methods that can be mounted, by type. `method.py` tells how to add one."""

from collections.abc import Mapping
from typing import Final

from aspenfs.features.secrets.core.auth import approle, userpass
from aspenfs.features.secrets.core.auth.cert import method as cert
from aspenfs.features.secrets.core.auth.method import AuthMethodType

METHODS: Final[Mapping[str, AuthMethodType]] = {
    "approle": approle.METHOD,
    "cert": cert.METHOD,
    "userpass": userpass.METHOD,
}
