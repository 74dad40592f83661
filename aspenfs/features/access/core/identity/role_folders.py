"""Says where each auth method keeps its roles. The portable `aspen` needs that without the engine."""

from typing import Final

# By type of method: the folder of its roles, and the key of an alias's metadata that names the last one used.
ROLES: Final = {
    "userpass": ("users", ""),
    "approle": ("role", "role_name"),
    "cert": ("certs", "cert_name"),
    "jwt": ("role", "role"),
    "oidc": ("role", "role"),
}
