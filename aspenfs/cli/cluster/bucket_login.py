"""Passes this shell's AWS configuration to the daemon: for `aspen init`, `join`, `restore`, `chunks` and
`backup continuous`.

Credentials travel over the control socket, never in arguments.
"""

import os
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import click
import trio

from aspenfs import errors
from aspenfs.chunks.bucket import logins, ownership
from aspenfs.chunks.bucket.port import BucketAddress, parse_url
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.client.connection import ControlClient
lazy from aspenfs.chunks.bucket.session import locate


def located(url: str | None, profile: str | None = None) -> BucketAddress:
    """Parses `url`, if given, and adds the endpoint and region of this shell, or those of an AWS `profile`.

    Raises InvalidArgument.
    """
    address = BucketAddress("", "") if url is None else parse_url(url)
    return locate(address, profile)


def access(url: str | None) -> dict[str, Any]:
    """Returns the parameters for a `chunks.*` method: the URL, and this shell's endpoint, region
    and login.
    """
    address = located(url)
    login = logins.from_environment(os.environ)
    return {"url": url, "endpoint": address.endpoint, "region": address.region, "login": login}


def _login(profile: str | None) -> dict[str, str]:
    return logins.from_environment(os.environ) if profile is None else logins.of_profile(profile, os.environ)


def open_bucket(address: BucketAddress, profile: str | None = None) -> closing[S3Bucket]:
    return closing(S3Bucket(address, lambda: _login(profile)))


def vet(url: str) -> None:
    """Checks that a new cluster can use the prefix at `url`, and leaves it unchanged. Raises BucketError."""
    with open_bucket(located(url)) as bucket:
        trio.run(ownership.vet, bucket)


def save_login(directory: Path, addresses: Iterable[BucketAddress], profile: str | None = None) -> None:
    """Saves the credentials of this shell, or of a `profile`, for the addresses that use its endpoint. The
    daemon must not be running.
    """
    for address in addresses:
        with suppress(errors.InvalidArgument):  # the node's status will ask for `aspen chunks login`
            if address.endpoint == located(None, profile).endpoint:
                logins.save(directory, address, _login(profile))


def print_borrowed(addresses: Iterable[BucketAddress]) -> None:
    for address in addresses:
        click.echo(f"  {address} belongs to the old cluster, and is only read")
        click.echo("  copy it:     aspen chunks move s3://BUCKET/PREFIX, or local, once it is mounted")


def log_in_after_join(client: ControlClient, status: Mapping[str, Any]) -> list[str]:
    """Saves this shell's credentials for the cluster's object stores; returns the failures."""
    causes = []
    for store in status.get("chunks", {}).get("stores", ()):
        try:
            client.call("chunks.login", **access(store["url"]))
        except errors.AspenError as error:
            causes.append(str(error))
    return causes


def has_continuous_backups(client: ControlClient) -> bool:
    """Whether the cluster takes them. False if the daemon cannot tell."""
    with suppress(errors.AspenError):
        state = client.call("backup.continuous").result
        return state is not None and state["on"] and not state["paused"]
    return False


def log_in_for_backups(client: ControlClient) -> str:
    """Saves this shell's credentials for continuous backups, if they are on. Returns why it cannot."""
    try:
        if has_continuous_backups(client):
            client.call("backup.continuous.login", **access(None))
    except errors.AspenError as error:
        return str(error)
    return ""
