"""Retakes the manual's screenshots. It starts `aspen demo`, and uses its pages in headless Chromium.

The pictures show the pages as they are, except that /mnt/aspen stands for the demo's temporary mountpoint.
"""

import argparse
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.support.mount.mounting import BIN
from tests.support.waiting import wait_for
from tests.support.web.browser import ENTER, Browser, chromium
from tools.harness.dispatch import ROOT

WIDTH_PX: Final = 1100
MARGIN_PX: Final = 12  # less than the gap between two boxes of a page
PATCH: Final = "/forge/app/-/patches/1"
DEMO_DIRECTORY: Final = "aspen-demo-"
RENAME_MOUNTPOINT: Final = rf"""document.querySelectorAll('pre.command').forEach(command => {{
    command.textContent = command.textContent.replace(/\S*{DEMO_DIRECTORY}\w+\/[abc]\//, '/mnt/aspen/')
}})"""


class Camera:
    """Opens the pages at `url`, and saves pictures of them in `directory`."""

    def __init__(self, browser: Browser, url: str, directory: Path) -> None:
        self.browser = browser
        self._url = url
        self._directory = directory

    def open(self, path: str) -> None:
        self.browser.open(self._url + path)

    def save(self, name: str, expected: str, last: str = "main") -> None:
        """Saves the current page, down to the end of the element `last`, so that no line is cut through.

        The page must contain `expected`, so that no error is published.
        """
        self.browser.evaluate(RENAME_MOUNTPOINT)
        text = self.browser.text("main")
        if expected not in text:
            raise SystemExit(f"the page for {name} lacks {expected!r}:\n{text}")
        if DEMO_DIRECTORY in text:
            raise SystemExit(f"the page for {name} shows a temporary path:\n{text}")
        self.browser.evaluate("window.scrollTo(0, 0)")
        bottom_px = self.browser.evaluate(f"document.querySelector('{last}').getBoundingClientRect().bottom")
        self.browser.evaluate("document.documentElement.style.scrollbarWidth = 'none'")
        self.browser.emulate(WIDTH_PX, round(bottom_px) + MARGIN_PX)
        self.browser.screenshot(self._directory / name)
        print(self._directory / name)


@contextmanager
def demo() -> Iterator[tuple[str, str]]:
    """Runs the demo, and yields the address of its pages and the password of its administrator."""
    with subprocess.Popen([BIN / "aspen", "demo"], stdout=subprocess.PIPE, text=True) as process:
        try:
            for line in process.stdout or ():
                if pages := re.search(r"(http://\S+)/ \(user demo, password (\S+)\)", line):
                    yield pages[1], pages[2]
                    return
            raise SystemExit("the demo has not started")
        finally:
            process.terminate()
            process.communicate()


def sign_in(camera: Camera, password: str) -> None:
    camera.open("/sign-in")
    camera.browser.type("[name=username]", "demo")
    with camera.browser.next_page():
        camera.browser.type("[name=password]", password + ENTER)


def review_the_patch(camera: Camera) -> None:
    comment = "Could this line also say which key the port came from?"
    camera.open(PATCH)
    camera.save("patch.png", "approved", last="#merge")
    camera.open(f"{PATCH}/changes")
    camera.browser.type("#F1R4 .ask", ENTER)
    assert wait_for(lambda: camera.browser.evaluate("document.querySelector('#F1R4 + tr textarea') !== null"))
    camera.browser.type("#F1R4 + tr textarea", comment)
    camera.save("review.png", "Approve")


def read_the_secret(camera: Camera) -> None:
    camera.open("/secrets/secret/app/db")
    camera.browser.follow("Reveal")
    camera.save("secret.png", "password")
    camera.open("/secrets/secret/app/db?tab=access")
    camera.save("access.png", "ann")


def invite_a_colleague(camera: Camera) -> None:
    camera.open("/people")
    camera.browser.click("#invite summary")
    camera.browser.type("#invite [name=name]", "kim")
    camera.save("people.png", "Invite somebody")


def look_at_the_history(camera: Camera) -> None:
    camera.open("/keys/app/settings?tab=history")
    camera.save("key.png", "Roll back")
    camera.open("/changes?path=kv/app&diff=on")
    camera.browser.click("main summary")  # shows the newest change's undo command
    camera.save("changes.png", "kv/app/settings")


def main() -> None:
    parser = argparse.ArgumentParser("tools/screenshots", description=__doc__)
    parser.add_argument(
        "directory", nargs="?", type=Path, default=ROOT / "docs/images", help="(default: docs/images)"
    )
    directory = parser.parse_args().directory
    directory.mkdir(parents=True, exist_ok=True)
    with demo() as (url, password), chromium() as browser:
        browser.emulate(WIDTH_PX)
        camera = Camera(browser, url, directory)
        sign_in(camera, password)
        camera.save("start.png", "Recent activity")
        camera.open("/~files/team")
        camera.save("files.png", "budget.csv")
        review_the_patch(camera)
        read_the_secret(camera)
        invite_a_colleague(camera)
        look_at_the_history(camera)
        camera.open("/cluster")
        camera.save("cluster.png", "leader")


if __name__ == "__main__":
    main()
