"""Makes botocore clients, with endpoint, region and credentials found as the AWS tools find them.

Every function blocks: it reads files, and a credential provider may run a program or use the network.
"""

import logging
import os
from typing import Any, Final
from urllib.parse import urlsplit

import botocore.session
from botocore.config import Config
from botocore.configprovider import ConfiguredEndpointProvider
from botocore.exceptions import BotoCoreError
from botocore.utils import determine_content_length

from aspenfs import errors
from aspenfs.limits import BUCKET_PUTS_MAX, BUCKET_REQUESTS_MAX, KIB
from aspenfs.runtime.bucket.logins import ENDPOINT, Login
from aspenfs.runtime.bucket.port import Address

_REGION: Final = "us-east-1"  # what stores without regions expect in a signature
_SMALL_BODY_BYTES: Final = 64 * KIB
_SETTINGS: Final = {
    "AWS_PROFILE": "profile",
    "AWS_CONFIG_FILE": "config_file",
    "AWS_SHARED_CREDENTIALS_FILE": "credentials_file",
    "AWS_CA_BUNDLE": "ca_bundle",
    "AWS_REQUEST_CHECKSUM_CALCULATION": "request_checksum_calculation",
}

# With log_level=debug, botocore would log signed headers and session tokens.
logging.getLogger("botocore").setLevel(logging.CRITICAL)


def locate(address: Address) -> Address:
    """`address` with the endpoint and region that this process is configured for. InvalidArgument."""
    session = botocore.session.Session()
    try:
        provider = ConfiguredEndpointProvider(session.full_config, session.get_scoped_config(), "s3")
        endpoint = (provider.provide() or "").rstrip("/")
        region = os.environ.get("AWS_REGION") or session.get_config_variable("region") or _REGION
        parts = urlsplit(endpoint)
    except (BotoCoreError, ValueError) as error:
        raise errors.InvalidArgument(f"the AWS configuration cannot be used: {error}") from None
    if endpoint and (parts.scheme not in ("http", "https") or not parts.hostname or {*"@?"} & {*endpoint}):
        raise errors.InvalidArgument(
            "AWS_ENDPOINT_URL must be http://HOST[:PORT] or https://HOST[:PORT], without credentials"
        )
    return address._replace(endpoint=endpoint, region=region)


def make_client(address: Address, login: Login, stall_s: float) -> Any:
    """An S3 client for any number of threads, which does not retry. Raises botocore's errors."""
    session = botocore.session.Session()
    for variable in _SETTINGS.keys() & login.keys():
        session.set_config_variable(_SETTINGS[variable], login[variable])
    if "AWS_SHARED_CREDENTIALS_FILE" in login:
        # The daemon may have inherited the very keys that this login replaces.
        session.get_component("credential_provider").remove("env")
    config = Config(
        connect_timeout=stall_s,
        read_timeout=stall_s,
        retries={"mode": "standard", "total_max_attempts": 1},
        max_pool_connections=BUCKET_PUTS_MAX + BUCKET_REQUESTS_MAX,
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
    return session.create_client(
        "s3",
        region_name=address.region or _REGION,
        endpoint_url=login.get(ENDPOINT) or address.endpoint or None,
        aws_access_key_id=login.get("AWS_ACCESS_KEY_ID"),
        aws_secret_access_key=login.get("AWS_SECRET_ACCESS_KEY"),
        aws_session_token=login.get("AWS_SESSION_TOKEN"),
        config=config,
    )


def _send_small_body_at_once(request: Any, **_: object) -> None:
    """`Expect: 100-continue` costs a round trip, which is worth it only before a large body."""
    if determine_content_length(request.data) <= _SMALL_BODY_BYTES:
        del request.headers["Expect"]
