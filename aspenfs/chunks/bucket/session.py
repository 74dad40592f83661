"""Makes botocore clients, with endpoint, region and credentials found as the AWS tools find them.

Every function blocks: it reads files, and a credential provider may run a program or use the network.
"""

import logging
import os
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import botocore.session
from botocore.config import Config
from botocore.configprovider import BOTOCORE_DEFAUT_SESSION_VARIABLES, ConfiguredEndpointProvider
from botocore.exceptions import BotoCoreError, NoCredentialsError
from botocore.utils import determine_content_length

from aspenfs import errors
from aspenfs.chunks.bucket import credentials, logins
from aspenfs.chunks.bucket.logins import ENDPOINT, SETTINGS, Login
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.bucket.transport import SMALL_BODY_BYTES, BucketTransport

_REGION: Final = "us-east-1"  # what stores without regions expect in a signature

# With log_level=debug, botocore would log signed headers and session tokens.
logging.getLogger("botocore").setLevel(logging.CRITICAL)


class BotoClient(NamedTuple):
    s3: Any  # for any number of threads; it does not retry
    credentials: Any
    transport: BucketTransport

    def close(self) -> None:
        self.transport.close()


def locate(address: BucketAddress, profile: str | None = None) -> BucketAddress:
    """Returns `address` with the endpoint and region from this process's AWS settings. Raises
    InvalidArgument.

    With a `profile`, only its own settings count, and no variable.
    """
    session = botocore.session.Session(profile=profile)
    environ = os.environ if profile is None else {}
    try:
        own_config = session.get_scoped_config()
        provider = ConfiguredEndpointProvider(session.full_config, own_config, "s3", environ)
        endpoint = (provider.provide() or "").rstrip("/")
        region = (
            environ.get("AWS_REGION")
            or environ.get("AWS_DEFAULT_REGION")
            or own_config.get("region")
            or _REGION
        )
        parts = urlsplit(endpoint)
    except (BotoCoreError, ValueError) as error:
        raise errors.InvalidArgument(f"the AWS configuration cannot be used: {error}") from None
    if endpoint and (parts.scheme not in ("http", "https") or not parts.hostname or {*"@?"} & {*endpoint}):
        raise errors.InvalidArgument(
            "AWS_ENDPOINT_URL must be http://HOST[:PORT] or https://HOST[:PORT], without credentials"
        )
    return address._replace(endpoint=endpoint, region=region)


def make_client(address: BucketAddress, login: Login, stall_s: float) -> BotoClient:
    """Creates an S3 client that uses `login`. Raises botocore's errors, and any error of a credential
    provider.
    """
    session = botocore.session.Session()
    region = address.region or _REGION
    environ = logins.environment(login, os.environ)
    for variable in SETTINGS.keys() & login.keys():
        # botocore's entry is (name in the file, variable, default, conversion or None).
        convert = BOTOCORE_DEFAUT_SESSION_VARIABLES[SETTINGS[variable]][3] or str
        session.set_config_variable(SETTINGS[variable], convert(login[variable]))
    ca_bundle = session.get_config_variable("ca_bundle") or environ.get("REQUESTS_CA_BUNDLE")
    transport = BucketTransport(environ, ca_bundle, stall_s)
    session.register("before-send", transport.send)
    session.set_default_client_config(Config(retries={"mode": "standard", "total_max_attempts": 1}))
    supplier = credentials.resolver(session, environ, region, 2 * stall_s)
    session.register_component("credential_provider", supplier)
    if session.get_credentials() is None:
        raise NoCredentialsError
    config = Config(
        ignore_configured_endpoint_urls=True,
        parameter_validation=False,
        # An upload has a signed checksum, and readers authenticate each chunk: more hashes only cost CPU.
        s3={"payload_signing_enabled": False},
        response_checksum_validation="when_required",
        user_agent_extra="aspenfs",
    )
    # Every download would spend a tenth of its CPU time on parsing a date that only listings need.
    session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=str)
    session.register("before-sign.s3.PutObject", _send_small_body_at_once)
    endpoint = login.get(ENDPOINT) or address.endpoint or None
    s3 = session.create_client("s3", region, endpoint_url=endpoint, config=config)
    return BotoClient(s3, session.get_credentials(), transport)


def _send_small_body_at_once(request: Any, **_: object) -> None:
    """Removes `Expect: 100-continue` from a small upload, for which the extra round trip is not
    worthwhile.
    """
    if determine_content_length(request.data) <= SMALL_BODY_BYTES:
        del request.headers["Expect"]
