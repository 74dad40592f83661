"""Takes a server's own words for an error from its answer, for our messages. It is pure."""

import json
import re
from collections.abc import Iterable
from typing import Final

QUOTE_CHARS_MAX: Final = 500
_FIELDS: Final = ("error", "error_description", "message", "errors")  # of OAuth, etcd, Gitea and Vault


def error_text(body: bytes, secrets: Iterable[str] = ()) -> str:
    """Returns the error in a JSON object as `quoted` does, or "". Nothing else of the body is revealed."""
    try:
        values = list(map(json.loads(body).get, _FIELDS))
    except ValueError, RecursionError, AttributeError:
        return ""
    texts = (text for value in values for text in (value if isinstance(value, list) else [value]))
    return quoted("; ".join(dict.fromkeys(text for text in texts if text and isinstance(text, str))), secrets)


def quoted(text: str, secrets: Iterable[str] = ()) -> str:
    """Returns a server's text as one short, printable line, without the `secrets` that it may have echoed."""
    for secret in sorted(filter(None, secrets), key=len, reverse=True):
        # A very short one is hidden only as a word of its own, since it is part of many others by chance.
        text = (
            text.replace(secret, "…") if len(secret) > 3 else re.sub(rf"\b{re.escape(secret)}\b", "…", text)
        )
    line = " ".join(text[:QUOTE_CHARS_MAX].split()) + ("…" if len(text) > QUOTE_CHARS_MAX else "")
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in line)
