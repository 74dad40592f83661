"""Passes the name of a request's token from the check of that token to `aspen top` and `aspen requests`."""

from contextvars import ContextVar
from typing import Final

# This is `CallerIdentity.token_name` of the running HTTP request, or "" until a token has been accepted.
TOKEN_NAME: Final[ContextVar[str]] = ContextVar("token_name", default="")
