"""A node's credentials for object stores: the file `logins.json` in its state directory.

A daemon started by mount(8) or systemd does not have the environment of the operator's shell. A *login* is
a saved copy of that shell's AWS and proxy variables, for one place. It never leaves the host.
"""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.host.state_directory import identity

FILE_NAME: Final = "logins.json"
ENDPOINT: Final = "AWS_ENDPOINT_URL"  # only in the login of a host that uses another address than the cluster
STS_ENDPOINT: Final = "AWS_ENDPOINT_URL_STS"
_KEYS: Final = {"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_SECURITY_TOKEN"}
_WEB_IDENTITY: Final = {"AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN", "AWS_ROLE_SESSION_NAME"}
_CONTAINER: Final = {"AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI",
                     "AWS_CONTAINER_AUTHORIZATION_TOKEN",
                     "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"}  # fmt: skip
_SUPPLIERS: Final = {"AWS_PROFILE", *_WEB_IDENTITY, *_CONTAINER}
_PROXIES: Final = {"http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"}
_CA_BUNDLES: Final = {"AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE"}
SETTINGS: Final = {  # with their names in botocore
    "AWS_PROFILE": "profile",
    "AWS_CONFIG_FILE": "config_file",
    "AWS_SHARED_CREDENTIALS_FILE": "credentials_file",
    "AWS_CA_BUNDLE": "ca_bundle",
    "AWS_REQUEST_CHECKSUM_CALCULATION": "request_checksum_calculation",
    "AWS_STS_REGIONAL_ENDPOINTS": "sts_regional_endpoints",
    "AWS_USE_FIPS_ENDPOINT": "use_fips_endpoint",
    "AWS_USE_DUALSTACK_ENDPOINT": "use_dualstack_endpoint",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT": "ec2_metadata_service_endpoint",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE": "ec2_metadata_service_endpoint_mode",
    "AWS_EC2_METADATA_V1_DISABLED": "ec2_metadata_v1_disabled",
    "AWS_METADATA_SERVICE_TIMEOUT": "metadata_service_timeout",
    "AWS_METADATA_SERVICE_NUM_ATTEMPTS": "metadata_service_num_attempts",
}
_SAVED: Final = {*_KEYS, *_SUPPLIERS, *_PROXIES, *_CA_BUNDLES, *SETTINGS, "AWS_EC2_METADATA_DISABLED"}
# A login with a variable of the first set replaces the variables of the second that the daemon has inherited.
_REPLACES: Final = (
    ({*_KEYS, *_SUPPLIERS, "AWS_SHARED_CREDENTIALS_FILE"}, {*_KEYS, "AWS_CREDENTIAL_EXPIRATION"}),
    (_SUPPLIERS, _WEB_IDENTITY),
    (_CONTAINER, _CONTAINER),
    (_CA_BUNDLES, _CA_BUNDLES),
    (_PROXIES - {"no_proxy", "NO_PROXY"}, _PROXIES),
    ({"no_proxy", "NO_PROXY"}, {"no_proxy", "NO_PROXY"}),
)
_IN_HOME: Final = {"AWS_CONFIG_FILE": ".aws/config", "AWS_SHARED_CREDENTIALS_FILE": ".aws/credentials"}

Login = Mapping[str, str]  # by the names of the variables; empty: the process's own environment applies


def from_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Extracts a login from a shell's environment. Files are referenced by path, so later edits
    take effect.
    """
    login = {name: environ[name] for name in sorted(_SAVED) if environ.get(name)}
    for name in login:
        if name.endswith(("_FILE", "_BUNDLE")):
            login[name] = os.path.abspath(os.path.expanduser(login[name]))
    for name, relative in _IN_HOME.items():
        if environ.get("HOME") and os.path.exists(path := os.path.join(environ["HOME"], relative)):
            login.setdefault(name, path)
    if profile := environ.get("AWS_DEFAULT_PROFILE"):  # botocore prefers it
        login["AWS_PROFILE"] = profile
    if login.keys() & _IN_HOME:  # for a credential_process
        login |= {name: environ[name] for name in ("PATH", "HOME") if environ.get(name)}
    sts = environ.get(STS_ENDPOINT) or environ.get(ENDPOINT)
    is_ignored = environ.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "").lower() == "true"
    if sts and not is_ignored and login.keys() & {*_IN_HOME, *_WEB_IDENTITY}:
        login[STS_ENDPOINT] = sts
    return login


def of_profile(profile: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the login for an AWS profile, without the shell's credentials, which are another store's."""
    of_other_store = {*_KEYS, *_SUPPLIERS, "AWS_DEFAULT_PROFILE", ENDPOINT, STS_ENDPOINT}
    kept = {name: value for name, value in environ.items() if name not in of_other_store}
    return from_environment({**kept, "AWS_PROFILE": profile})


def has_credentials(login: Login) -> bool:
    """Whether a login contains keys, or names a file or a service that supplies them."""
    return bool(login.keys() & {*_KEYS, *_SUPPLIERS, *_IN_HOME})


def environment(login: Login, inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables for requests: those of the login, plus the inherited ones that it does not
    replace.
    """
    replaced = {name for triggers, names in _REPLACES if login.keys() & triggers for name in names}
    return {name: value for name, value in inherited.items() if name not in replaced} | dict(login)


def _read(directory: Path) -> dict[str, Login]:
    """Reads all saved logins of a state directory. Raises BucketRefused if the file is unreadable."""
    path = directory / FILE_NAME
    try:
        return {mark: dict(login) for mark, login in json.loads(path.read_bytes()).items()}
    except FileNotFoundError:
        return {}
    except OSError, ValueError, TypeError, AttributeError:
        raise errors.BucketRefused(f"{path} is unreadable; delete it and run `aspen chunks login`") from None


def find(directory: Path, address: BucketAddress) -> Login:
    """Returns the login for this prefix, else the latest for its bucket, else {}. Raises BucketRefused."""
    saved = _read(directory)
    return next((saved[name] for name in _names(address) if name in saved), {})


def save(directory: Path, address: BucketAddress, login: Login) -> None:
    """Replaces the login for one prefix, durably. Only the owner can read the file."""
    saved = _read(directory) | dict.fromkeys(_names(address), login)
    identity.write_file(directory / FILE_NAME, json.dumps(saved).encode() + b"\n")


def _names(address: BucketAddress) -> tuple[str, str]:
    """Returns the keys of a login in the file: one for the prefix, and one for its bucket.

    Both contain the endpoint, so saved credentials are never presented to another server.
    """
    return str(address), str(address._replace(prefix=""))
