"""A read-only client for one repository in the API of Gitea or Forgejo, and the credentials for it.

Every request goes to the host and port that the user gave. Neither redirects nor the addresses in answers
are followed, so no answer can lead the token elsewhere.
"""

import base64
import json
import os
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from email.utils import parsedate_to_datetime
from functools import cached_property
from itertools import count
from typing import Any, Final
from urllib.parse import urlencode

import click
import urllib3

from aspenfs.console.output import Failure, escape_bytes
from aspenfs.features.forge.cli.git import run_git
from aspenfs.features.forge.core.remotes import without_credentials
from aspenfs.host import user_files
from aspenfs.host.proof import PROOF_BYTES_MAX
from aspenfs.limits import MIB

TOKEN_VARIABLE: Final = "GITEA_TOKEN"
ANSWER_BYTES_MAX: Final = 64 * MIB
WAIT_S_MAX: Final = 3_600  # for one Retry-After
LIMITED_ATTEMPTS_MAX: Final = 12  # of one request that meets a rate limit
FAILED_ATTEMPTS_MAX: Final = 4  # of one request that meets a broken connection or a gateway's error
_TIMEOUT: Final = urllib3.Timeout(connect=10, read=120)
_LOOPBACK: Final = ("localhost", "127.0.0.1", "[::1]")
_ADVICE: Final = (
    "a private repository needs a token with the scopes read:repository and read:issue: "
    f"--token-file or ${TOKEN_VARIABLE}"
)


class Refused(Failure):
    """The source has no such thing, or does not show it to this token."""


class Source:
    """`address` is that of the repository's page or of its clone: https://HOST[/PREFIX]/OWNER/NAME[.git].

    `waiting` is called with a sentence before each pause.
    """

    def __init__(self, address: str, token_file: str | None, waiting: Callable[[str], None]) -> None:
        try:
            url = urllib3.util.parse_url(address)
        except ValueError:
            url = urllib3.util.Url()
        *prefix, owner, name = ["", "", *(url.path or "").rstrip("/").removesuffix(".git").split("/")]
        if url.scheme not in ("http", "https") or not url.host or not owner or url.query:
            raise click.UsageError("--gitea takes an address such as https://git.example.org/team/app")
        if url.auth:
            raise click.UsageError(f"give the token by --token-file or ${TOKEN_VARIABLE}, not in the address")
        origin, root = f"{url.scheme}://{url.netloc}", "".join(f"/{part}" for part in prefix if part)
        self.name, self.address = name, f"{origin}{root}/{owner}/{name}.git"
        self._api, self._repository, self._waiting = f"{root}/api/v1", f"/repos/{owner}/{name}", waiting
        user, self._secret = _credentials(self.address, token_file)
        self._basic = base64.b64encode(os.fsencode(f"{user}:{self._secret}")).decode()
        self._headers = {"Accept": "application/json", "User-Agent": "aspenfs"}
        if self._secret:
            self._headers["Authorization"] = f"Basic {self._basic}"
            if url.scheme == "http" and url.host not in _LOOPBACK:
                click.echo(f"aspen: {url.host} is asked by http: the network sees the token", err=True)
        tls = {"ssl_context": _trust(self.address)} if url.scheme == "https" else {}
        self._pool = urllib3.connection_from_url(origin, retries=False, timeout=_TIMEOUT, **tls)

    @cached_property
    def git_environment(self) -> dict[str, str]:
        """With these variables git and git-lfs send the token only to this repository, and store nothing."""
        settings = [("credential.helper", ""), (f"http.{self.address}.followRedirects", "false")]
        if self._secret:
            settings.append((f"http.{self.address}.extraHeader", f"Authorization: Basic {self._basic}"))
        first = int(os.environ.get("GIT_CONFIG_COUNT") or 0)
        found = {"GIT_CONFIG_COUNT": str(first + len(settings)), "GIT_TERMINAL_PROMPT": "0"}
        for place, (key, value) in enumerate(settings, first):
            found |= {f"GIT_CONFIG_KEY_{place}": key, f"GIT_CONFIG_VALUE_{place}": value}
        return found

    def get(self, path: str = "") -> Any:
        """Returns the JSON at `path` below the repository. Raises Refused for 403 and 404, else Failure."""
        return self._get(self._repository + path)[0]

    def count(self, path: str, **query: str) -> int:
        """Returns the length of a list, or 0 if the token may not see it."""
        try:
            page, total = self._get(f"{self._repository}{path}?{urlencode({**query, 'page': 1})}")
        except Refused:
            return 0
        return total or len(page or ())

    def listing(self, path: str, **query: str) -> Iterator[tuple[Any, int | None]]:
        """Yields each entry of a list once, with the length of the list if the source reports that.

        Gitea drops hidden entries after it has cut a page, so a short page is not the last one. An entry that
        is added meanwhile makes another one appear on two pages.
        """
        seen: set[int] = set()
        for number in count(1):
            wanted = urlencode({**query, "limit": self._page_size, "page": number})
            page, total = self._get(f"{self._repository}{path}?{wanted}")
            new = [one for one in page or () if one["id"] not in seen]
            seen.update(one["id"] for one in new)
            yield from ((one, total) for one in new)
            is_behind_last = total is None or (number - 1) * self._page_size >= total
            if (total is not None and len(seen) >= total) or (not new and is_behind_last):
                return

    @cached_property
    def _page_size(self) -> int:
        return max(1, min(int(self._get("/settings/api")[0]["max_response_items"]), 100))

    def _get(self, path: str) -> tuple[Any, int | None]:
        answer, data = self._request(self._api + path)
        where = f"{self.address}: {path.partition('?')[0]}"
        if 300 <= answer.status < 400:
            moved = without_credentials(answer.headers.get("Location", "")).replace("/api/v1/repos/", "/")
            advice = f"if you trust it with the token, give that address: {self._safe(moved)}"
            raise Failure(f"{self.address} sends its clients elsewhere", advice=advice)
        try:
            body = json.loads(data)
        except (ValueError, RecursionError):
            kind = Refused if answer.status in (403, 404) else Failure
            advice = "give the address of a repository in Gitea or Forgejo, which ends with OWNER/NAME"
            raise kind(f"{where}: status {answer.status} without JSON", advice=advice) from None
        if answer.status != 200:
            said = self._safe(str(body.get("message", ""))) if isinstance(body, dict) else ""
            kind = Refused if answer.status in (403, 404) else Failure
            advice = _ADVICE if answer.status in (401, 403, 404) else ""
            raise kind(f"{where}: status {answer.status} {said}".strip(), advice=advice)
        total = answer.headers.get("X-Total-Count", "")
        return body, int(total) if total.isdecimal() else None

    def _request(self, target: str) -> tuple[urllib3.BaseHTTPResponse, bytes]:
        """Sends a GET, and repeats it after a rate limit or a passing failure."""
        for attempt in count(1):
            asked_s, attempts_max = None, FAILED_ATTEMPTS_MAX
            try:
                answer = self._pool.request(
                    "GET", target, headers=self._headers, redirect=False, preload_content=False
                )
                data = answer.read(ANSWER_BYTES_MAX + 1)
            except urllib3.exceptions.SSLError as error:
                raise Failure(f"{self.address}: {error}", advice="git's http.sslCAInfo names a CA") from None
            except urllib3.exceptions.HTTPError as error:
                cause = self._safe(str(error))
            else:
                if len(data) > ANSWER_BYTES_MAX:
                    raise Failure(f"{self.address}: an answer has more than {ANSWER_BYTES_MAX // MIB} MiB")
                cause, asked_s = f"status {answer.status}", _retry_after_s(answer.headers.get("Retry-After"))
                if answer.status == 429 or (answer.status in (403, 503) and asked_s is not None):
                    cause, attempts_max = "its rate limit is reached", LIMITED_ATTEMPTS_MAX
                elif answer.status not in (502, 503, 504):
                    return answer, data
            wait_s = min(2 ** (attempt - 1), 60) if asked_s is None else asked_s
            if attempt >= attempts_max or wait_s > WAIT_S_MAX:
                raise Failure(f"{self.address}: {cause}", advice="repeat the command later; it continues")
            self._waiting(f"waiting {wait_s} s for the source: {cause}")
            time.sleep(wait_s)
        raise AssertionError

    def _safe(self, text: str) -> str:
        """Returns the source's text for a terminal. Gitea quotes a wrong token in its error."""
        for secret in (self._secret, self._basic) if self._secret else ():
            text = text.replace(secret, "…")
        return escape_bytes(text.encode(errors="replace"), limit=300)


def _retry_after_s(header: str | None) -> int | None:
    """Parses Retry-After, which is seconds or a date (RFC 9110 §10.2.3)."""
    if header is None:
        return None
    with suppress(ValueError):
        return max(0, int(header))
    with suppress(ValueError):
        return max(0, int(parsedate_to_datetime(header).timestamp() - time.time()) + 1)
    return None


def _credentials(address: str, token_file: str | None) -> tuple[str, str]:
    """Returns a user name and a token or password, which is empty if there is none. Gitea ignores the name
    that comes with a token.
    """
    if token_file is not None:
        token = user_files.read_text(token_file, PROOF_BYTES_MAX).strip()
    elif not (token := os.environ.get(TOKEN_VARIABLE, "").strip()):
        asked, never_prompt = os.fsencode(f"url={address}\n\n"), {"GIT_TERMINAL_PROMPT": "0"}
        lines = run_git("/", "credential", "fill", stdin=asked, environment=never_prompt, quiet=True) or b""
        found = dict(os.fsdecode(line).partition("=")[::2] for line in lines.splitlines())
        return found.get("username", ""), found.get("password", "")
    if not token or not token.isascii() or not token.isprintable() or " " in token:
        raise Failure("what was given is not a token", advice="--token-file names a file with only the token")
    return "aspen", token


def _trust(address: str) -> ssl.SSLContext:
    """Returns a context that trusts the CAs which git trusts for this address."""
    configured = run_git("/", "config", "--type=path", "--get-urlmatch", "http.sslCAInfo", address) or b""
    return ssl.create_default_context(cafile=os.environ.get("GIT_SSL_CAINFO") or configured.strip() or None)
