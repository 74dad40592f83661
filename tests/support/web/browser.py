"""Headless Chromium, driven through chromedriver by the W3C WebDriver protocol.

with chromium() as browser:
    browser.sign_in(url, token)
    browser.open(f"{url}/forge/demo/-/patches/1/changes")
    browser.type("#reply textarea", "Looks right.")
    browser.follow("Approve")
    assert "approved" in browser.text("#merge")
"""

import base64
import os
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import urllib3

from tests.support.waiting import wait_for

TAB: Final = "\ue004"
ENTER: Final = "\ue007"
DEADLINE_S: Final = 90
_FLAGS: Final = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage", "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.*", "--window-size=1280,900",
)  # fmt: skip


class Refused(AssertionError):
    """chromedriver has answered with an error."""


def _call(url: str, body: object = None, method: str = "POST") -> Any:
    with urllib3.PoolManager(retries=False, timeout=DEADLINE_S) as pool:
        answer = pool.request(method, url, json=body)
    if answer.status != 200:
        raise Refused(answer.json()["value"]["message"])
    return answer.json()["value"]


class Browser:
    """It reaches loopback addresses only, and accepts any certificate. Selectors are CSS."""

    def __init__(self, session: str) -> None:
        self._session = session

    def open(self, url: str) -> None:
        _call(f"{self._session}/url", {"url": url})

    def back(self) -> None:
        _call(f"{self._session}/back", {})

    def reload(self) -> None:
        _call(f"{self._session}/refresh", {})

    def sign_in(self, url: str, token: str) -> None:
        """`url`: scheme, host and port."""
        self.open(f"{url}/sign-in")
        with self.next_page():
            self.type("[name=token]", token + ENTER)
        assert "Sign out" in self.text(), self.text()

    def type(self, selector: str, keys: str) -> None:
        _call(f"{self._element('css selector', selector)}/value", {"text": keys})

    def follow(self, words: str) -> None:
        """Clicks the first link or button whose text begins so, and waits for the page that it leads to."""
        element = self._element("xpath", f'(//a|//button)[starts-with(normalize-space(), "{words}")]')
        with self.next_page():
            _call(f"{element}/click", {})

    def follow_administration(self, words: str) -> None:
        """Follows a link of the menu's group Administration."""
        self.click("#administration summary")
        self.follow(words)

    def click(self, selector: str) -> None:
        _call(f"{self._element('css selector', selector)}/click", {})

    def text(self, selector: str = "body") -> str:
        return str(_call(f"{self._element('css selector', selector)}/text", method="GET"))

    def cookies(self) -> dict[str, dict[str, Any]]:
        """Returns the present page's cookies with their attributes, by name."""
        return {cookie["name"]: cookie for cookie in _call(f"{self._session}/cookie", method="GET")}

    def delete_cookies(self) -> None:
        _call(f"{self._session}/cookie", method="DELETE")

    def wait_for_words(self, words: str) -> None:
        """Waits for a page with these words, to which the browser goes by itself."""

        def is_shown() -> bool:
            with suppress(Refused):  # between two pages
                return words in self.evaluate(
                    "document.readyState == 'complete' ? document.body.innerText : ''"
                )
            return False

        assert wait_for(is_shown, DEADLINE_S), self.text()

    @contextmanager
    def other_tab(self, url: str) -> Iterator[None]:
        """Works in a new tab, and then closes it."""
        former = _call(f"{self._session}/window", method="GET")
        handle = _call(f"{self._session}/window/new", {"type": "tab"})["handle"]
        _call(f"{self._session}/window", {"handle": handle})
        try:
            self.open(url)
            yield
        finally:
            _call(f"{self._session}/window", method="DELETE")
            _call(f"{self._session}/window", {"handle": former})

    def count_tabs(self) -> int:
        return len(_call(f"{self._session}/window/handles", method="GET"))

    def evaluate(self, expression: str) -> Any:
        return _call(f"{self._session}/execute/sync", {"script": f"return {expression}", "args": []})

    @contextmanager
    def next_page(self) -> Iterator[None]:
        """Waits until another page has been loaded."""

        def is_loaded() -> bool:
            with suppress(Refused):  # between two pages
                return bool(self.evaluate("!window.isFormer && document.readyState == 'complete'"))
            return False

        self.evaluate("window.isFormer = true")
        yield
        assert wait_for(is_loaded, DEADLINE_S), self.text()

    def emulate(self, width: int, height: int = 900, scheme: str = "light") -> None:
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600}
        media = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
        for command, params in (("setDeviceMetricsOverride", screen), ("setEmulatedMedia", media)):
            _call(f"{self._session}/goog/cdp/execute", {"cmd": f"Emulation.{command}", "params": params})

    def allow_scripts(self, is_allowed: bool) -> None:
        """Turns the scripts of pages on or off. `evaluate` works either way."""
        command = {"cmd": "Emulation.setScriptExecutionDisabled", "params": {"value": not is_allowed}}
        _call(f"{self._session}/goog/cdp/execute", command)

    def allow_clipboard(self) -> None:
        """Lets `evaluate` read and write the clipboard."""
        params = {"permissions": ["clipboardReadWrite", "clipboardSanitizedWrite"]}
        _call(f"{self._session}/goog/cdp/execute", {"cmd": "Browser.grantPermissions", "params": params})

    def add_headers(self, headers: dict[str, str]) -> None:
        """Adds headers to each further request, as a reverse proxy does."""
        for command, params in (("enable", {}), ("setExtraHTTPHeaders", {"headers": headers})):
            _call(f"{self._session}/goog/cdp/execute", {"cmd": f"Network.{command}", "params": params})

    @contextmanager
    def offline(self) -> Iterator[None]:
        """Lets each request fail meanwhile, as without a network."""
        conditions = {"offline": True, "latency": 0, "throughput": -1}
        _call(f"{self._session}/chromium/network_conditions", {"network_conditions": conditions})
        try:
            yield
        finally:
            _call(f"{self._session}/chromium/network_conditions", method="DELETE")

    def screenshot(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(_call(f"{self._session}/screenshot", method="GET")))

    def _element(self, using: str, value: str) -> str:
        (name,) = _call(f"{self._session}/element", {"using": using, "value": value}).values()
        return f"{self._session}/element/{name}"


@contextmanager
def chromium() -> Iterator[Browser]:
    binary = shutil.which("chromium")
    assert binary, "no chromium: tools/test installs it"
    # Not in TMPDIR: Chromium ends if the path of its socket there exceeds 107 bytes.
    with tempfile.TemporaryDirectory(prefix="aspen-browser-", dir="/tmp", ignore_cleanup_errors=True) as home:
        flags = [*_FLAGS, f"--user-data-dir={home}/profile", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        wanted = {"acceptInsecureCerts": True, "goog:chromeOptions": {"binary": binary, "args": flags}}
        with _driver(home) as url:
            made = _call(f"{url}/session", {"capabilities": {"alwaysMatch": wanted}})
            session = f"{url}/session/{made['sessionId']}"
            yield Browser(session)
            _call(session, method="DELETE")


@contextmanager
def _driver(home: str) -> Iterator[str]:
    """Its address. It picks a port for IPv6 and ends if IPv4 has that one in use, so it is tried again."""
    environment = {"PATH": os.environ["PATH"], "HOME": home, "TMPDIR": home}
    for _ in range(5):
        with subprocess.Popen(
            ["chromedriver", "--port=0"], stdout=subprocess.PIPE, text=True, env=environment, process_group=0
        ) as process:
            try:
                for line in process.stdout or ():
                    if started := re.search(r"successfully on port (\d+)", line):
                        yield f"http://127.0.0.1:{started[1]}"
                        return
            finally:
                os.killpg(process.pid, signal.SIGKILL)  # with the browser
    raise AssertionError("chromedriver does not start")
