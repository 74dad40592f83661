"""Cookies, redirects, and what the daemon imports."""

import subprocess
import sys
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.features.access.core.seal.keyring import Keyring
from aspenfs.features.site.web.process import PAGE_BYTES_MAX, environment
from aspenfs.features.site.web.renderers import RendererPool
from aspenfs.features.site.web.sessions import RECENT_S, SESSION_S, SessionCookies
from aspenfs.features.site.web.visit import local_address
from aspenfs.host.system import SystemClock, SystemEntropy


class Later(SystemClock):
    def __init__(self, by_s: int = SESSION_S) -> None:
        self._by_s = by_s

    def time_ns(self) -> int:
        return super().time_ns() + (self._by_s + 60) * 10**9


def test_a_cookie_opens_only_unchanged_in_time_and_in_its_cluster() -> None:
    entropy, clock = SystemEntropy(), SystemClock()
    keys = Keyring.new(entropy)
    cookie = trio.run(SessionCookies(keys, clock, entropy).seal, "token")
    same = SessionCookies(keys, clock, entropy)
    assert trio.run(SessionCookies(keys.rotated(entropy), clock, entropy).open, cookie) is None
    assert trio.run(same.open, cookie) == "token"
    assert trio.run(SessionCookies(keys, Later(), entropy).open, cookie) is None
    assert trio.run(SessionCookies(Keyring.new(entropy), clock, entropy).open, cookie) is None
    changed = [cookie[:at] + "AB"[one == "A"] + cookie[at + 1 :] for at, one in enumerate(cookie[:-1])]
    for other in ("", "é", "token", cookie[:50], *changed):
        assert trio.run(same.open, other) is None


def test_a_session_is_recent_for_some_minutes_and_one_of_release_0_5_0_is_refused(monkeypatch):
    entropy = SystemEntropy()
    keys = Keyring.new(entropy)
    now, later = (SessionCookies(keys, clock, entropy) for clock in (SystemClock(), Later(RECENT_S)))
    cookie = trio.run(now.seal, "token")
    assert (now.is_recent(cookie), later.is_recent(cookie)) == (True, False)
    with monkeypatch.context() as earlier:
        earlier.setattr("aspenfs.features.site.web.sessions._MARK", b"")
        cookie = trio.run(now.seal, "token")
    assert trio.run(now.open, cookie) is None


@pytest.mark.parametrize(
    "address", ["//example.org", "/\\example.org", "/\t/example.org", "https://a", "/a\n"]
)
def test_redirects_stay_on_the_site(address: str) -> None:
    assert local_address(address) == "/"


def test_routes_import_no_pages_and_the_daemon_no_renderer() -> None:
    script = """
import sys
from aspenfs.features.forge.web import pages
pages.routes(None)
assert "aspenfs.features.site.web.site" not in sys.modules
import aspenfs.features.forge.web.pages.section
assert not {"jinja2", "pygments", "markdown_it", "nh3"} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=100)


@pytest.mark.parametrize(
    ("package", "cause"), [("aspenfs.features.site.web", "TemplateNotFound"), ("missing", "rendering failed")]
)
def test_a_failure_of_the_renderer_is_logged_and_not_shown(
    caplog: pytest.LogCaptureFixture, package: str, cause: str
) -> None:
    with pytest.raises(errors.Unavailable, match="log has the cause"):
        trio.run(RendererPool([package]).render, "missing.html", {})
    assert cause in caplog.text
    caplog.clear()


@pytest.mark.parametrize("is_sealed", [False, True])
def test_a_form_whose_outcome_is_unknown_is_not_simply_to_be_sent_again(is_sealed: bool) -> None:
    page = environment(["aspenfs.features.site.web"]).get_template("error.html")
    values = dict.fromkeys(("is_signed_in", "section", "address", "cause"), "")
    values |= {"code": 503, "is_post": True, "is_sealed": is_sealed, "form": {}}
    context = page.new_context(values | vars(page.environment.get_template("parts.html").module))
    assert ("may still take effect" in "".join(page.blocks["main"](context))) != is_sealed


def test_a_page_that_is_too_large_is_replaced_by_advice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "large/templates").mkdir(parents=True)
    (tmp_path / "large/filters.py").write_text("FILTERS = {}")
    (tmp_path / "large/templates/page").write_text("{{ 'x' * size }}")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    page = trio.run(RendererPool(["large"]).render, "page", {"size": PAGE_BYTES_MAX + 1})
    assert b"too large to show (limit 32 MiB)" in page[:200]


def test_a_visitor_does_not_wait_for_ever_for_a_renderer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aspenfs.features.site.web.renderers.PROCESSES_MAX", 0)
    with pytest.raises(errors.Overloaded, match="too busy"):
        trio.run(RendererPool([]).render, "page", {}, clock=MockClock(autojump_threshold=0))
