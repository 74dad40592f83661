"""Prints the messages that `aspen topic` has received, and its notes about them."""

import os
from collections.abc import Callable

import click

from aspenfs import errors
from aspenfs.client.topics import Received, TopicClient
from aspenfs.console import output
from aspenfs.formats.text import json_bytes


def payload_of(link: TopicClient, message: Received) -> bytes | None:
    """Returns a message's payload, or None, with a note on stderr, if retention has removed it."""
    try:
        return link.payload(message)
    except errors.NotFound as error:
        note(f"{place(link, message)}: {error}")
        return None


def place(link: TopicClient, message: Received) -> str:
    """Returns TOPIC/PARTITION/OFFSET of a message. For a dead letter or redriven message, that is its
    original place.
    """
    if origin := message["headers"].get("aspen-origin"):
        return output.escape_bytes(origin)
    return f"{link.topic}/{message['partition']}/{message['offset']}"


def note(text: str) -> None:
    click.echo(f"aspen: {text}", err=True)


def printer(*, as_json: bool, null: bool, raw: bool) -> Callable[[TopicClient, Received], None]:
    """Returns a function that prints a message in the chosen format. On a terminal it escapes control
    characters, unless `raw`.
    """
    if as_json + null + raw > 1:
        raise click.UsageError("--json, --null and --raw are mutually exclusive")
    escapes = os.isatty(1) and not raw
    end = b"" if raw else b"\0" if null else b"\n"

    def show(link: TopicClient, message: Received) -> None:
        payload = payload_of(link, message)
        if payload is None:
            return
        if not as_json:
            output.print_bytes([output.escape_bytes(payload).encode() if escapes else payload, end])
            return
        numbers = {
            name: message[name] for name in ("partition", "offset", "time_ns", "attempt") if name in message
        }
        headers = [{"name": name, **json_bytes("value", value)} for name, value in message["headers"].items()]
        key = json_bytes("key", message["key"])
        output.print_json({**numbers, **key, "headers": headers, **json_bytes("payload", payload)})

    return show
