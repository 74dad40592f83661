"""Passes this shell's AWS configuration to the daemon: for `aspen init`, `join`, `restore` and `chunks`.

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
from aspenfs.cli.client import Client
from aspenfs.runtime.bucket import logins, ownership
from aspenfs.runtime.bucket.port import Address, parse_url
from aspenfs.runtime.bucket.retrying import S3Bucket


def located(url: str | None) -> Address:
    """`url` with this shell's endpoint and region; only these two for None. InvalidArgument."""
    address = Address("", "") if url is None else parse_url(url)
    from aspenfs.runtime.bucket.session import locate  # botocore takes 0.1 s

    return locate(address)


def access(url: str | None) -> dict[str, Any]:
    """The parameters with which `chunks.*` methods reach a store."""
    address, login = located(url), logins.from_environment(os.environ)
    return {"url": url, "endpoint": address.endpoint, "region": address.region, "login": login}


def opened(address: Address) -> "closing[S3Bucket]":
    return closing(S3Bucket(address, lambda: logins.from_environment(os.environ)))


def vet(url: str) -> None:
    """Checks that a new cluster can take this prefix, and leaves it unchanged. BucketError."""
    with opened(located(url)) as bucket:
        trio.run(ownership.vet, bucket)


def save_login(directory: Path, addresses: Iterable[Address]) -> None:
    """Saves this shell's credentials for those addresses that have its endpoint. No daemon may run."""
    for address in addresses:
        with suppress(errors.InvalidArgument):  # the node's status will ask for `aspen chunks login`
            if address.endpoint == located(None).endpoint:
                logins.save(directory, address, logins.from_environment(os.environ))


def print_borrowed(addresses: Iterable[Address]) -> None:
    for address in addresses:
        click.echo(f"  {address} belongs to the old cluster, and is only read")
        click.echo("  copy it:     aspen chunks move s3://BUCKET/PREFIX, or local, once it is mounted")


def log_in_after_join(client: Client, status: Mapping[str, Any]) -> list[str]:
    """Saves this shell's credentials for the cluster's object stores; returns the failures."""
    causes = []
    for store in status.get("chunks", {}).get("stores", ()):
        try:
            client.call("chunks.login", **access(store["url"]))
        except errors.AspenError as error:
            causes.append(str(error))
    return causes
