"""Logs in by OIDC: opens the provider's page in a browser, and takes the callback on loopback."""

import secrets
import threading
import time
import webbrowser
from collections.abc import Callable, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

import click

from aspenfs.console.output import Failure, escape_text

CALLBACK_PATH: Final = "/oidc/callback"  # as that of Vault's command, so one role serves both
_WAIT_S: Final = 300
_POLL_S: Final = 0.1

Send = Callable[[str, str, Mapping[str, Any]], Mapping[str, Any]]


class _Listener(ThreadingHTTPServer):
    """Takes the one callback that has `state`. Any local user or web page can send others."""

    state = ""
    query: dict[str, str] | None = None


class _Callback(BaseHTTPRequestHandler):
    server: _Listener
    timeout = 10

    def do_GET(self) -> None:
        path, _, text = self.path.partition("?")
        query = dict(parse_qsl(text))
        state = query.get("state", "").encode()
        if path != CALLBACK_PATH or not secrets.compare_digest(state, self.server.state.encode()):
            self.send_error(404)
            return
        try:
            self.send_response(200)
            self.send_header("Content-Type", "text/plain")
            self.end_headers()
            self.wfile.write(b"Close this window. The terminal shows whether you are logged in.\n")
        finally:
            self.server.query = query

    def log_message(self, format: str, *args: Any) -> None:
        """Logs nothing, since the query has the code."""


def log_in(send: Send, mount: str, role: str | None, port: int) -> Mapping[str, Any]:
    """Returns the response that has the token. Raises Failure."""
    redirect = f"http://localhost:{port}{CALLBACK_PATH}"
    nonce = secrets.token_urlsafe(24)
    try:
        listener = _Listener(("127.0.0.1", port), _Callback)
    except OSError as error:
        raise Failure(
            f"cannot listen on port {port}: {error.strerror}",
            advice="choose another port with --callback-port",
        ) from None
    with listener:
        wanted = {"redirect_uri": redirect, "client_nonce": nonce, **({"role": role} if role else {})}
        url = str((send("update", f"auth/{mount}/oidc/auth_url", wanted)["data"] or {}).get("auth_url", ""))
        listener.state = dict(parse_qsl(urlsplit(url).query)).get("state", "")
        listener.timeout = _POLL_S
        if not (url.startswith(("https://", "http://")) and url.isprintable() and listener.state):
            raise Failure(
                f"auth/{mount} does not offer a browser login for this role",
                advice=f"check --role, and that its allowed_redirect_uris includes {redirect}",
            )
        click.echo(f"log in with your browser; if none opens, go to:\n  {url}", err=True)
        threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()  # some wait for its end
        end_s = time.monotonic() + _WAIT_S
        while (query := listener.query) is None:
            if time.monotonic() > end_s:
                raise Failure(f"the browser did not return to {redirect} within {_WAIT_S} s")
            listener.handle_request()
    if "code" not in query:
        cause = query.get("error_description") or query.get("error", "no authorization code was sent")
        advice = (
            "remove that scope from the role's oidc_scopes" if query.get("error") == "invalid_scope" else ""
        )
        raise Failure(f"the provider refused the login: {escape_text(cause)}", advice=advice)
    answer = {"state": listener.state, "code": query["code"], "client_nonce": nonce}
    return send("read", f"auth/{mount}/oidc/callback", answer)
