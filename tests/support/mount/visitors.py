"""A visitor of the web pages by plain HTTP, who reads their HTML and sends their forms as a browser does."""

import base64
import hashlib
from html.parser import HTMLParser
from typing import Any
from urllib.parse import urljoin
from xml.etree.ElementTree import Element, SubElement

import requests

from aspenfs.features.client_mounts.web.files import uploads
from aspenfs.features.forge.web.pages import writing
from aspenfs.features.secrets.web import copying, leaving
from aspenfs.features.site.web.copy_button import COPY_SCRIPT
from aspenfs.features.site.web.people import invitation


def _without_own_script(response: requests.Response) -> str:
    """Takes one of the site's exact scripts out of its page, once, if the CSP admits only it."""
    scripts = [copying.SCRIPT] if 'id="fields"' in response.text else [COPY_SCRIPT, writing.SCRIPT]
    if 'id="editor"' in response.text:
        scripts.append(leaving.SCRIPT)
    if "/~files/" in response.url:
        scripts.append(uploads.SCRIPT)
    if "/invitation" in response.url:
        scripts.append(invitation._SCRIPT)
    directives = response.headers.get("content-security-policy", "").split("; ")
    for script in scripts:
        digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
        if f"script-src 'sha256-{digest}'" in directives:
            return response.text.replace(f"<script>{script}</script>", "", 1)
    return response.text


class Document(HTMLParser):
    """Paths are ElementTree's, or #id. Fails on elements that are not closed in order, and on scripts."""

    def __init__(self, response: requests.Response) -> None:
        super().__init__()
        self.response, self.status, self._open = response, response.status_code, [Element("root")]
        if response.headers.get("content-type", "").startswith("text/html"):
            self.feed(_without_own_script(response))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        assert tag != "script"
        assert not any(name.startswith(("on", "style")) for name, _ in attrs)
        element = SubElement(self._open[-1], tag, {name: value or "" for name, value in attrs})
        if tag not in ("meta", "base", "link", "img", "input", "br", "wbr", "hr"):
            self._open.append(element)

    def handle_endtag(self, tag: str) -> None:
        if tag not in ("img", "br", "wbr", "hr"):
            assert self._open.pop().tag == tag

    def handle_data(self, data: str) -> None:
        SubElement(self._open[-1], "text").text = data

    def all(self, path: str) -> list[Element]:
        if path.startswith("#"):
            name, slash, rest = path[1:].partition("/")
            path = f"*[@id='{name}']{slash}{rest}"
        return self._open[0].findall(f".//{path}")

    def texts(self, path: str) -> list[str]:
        return [" ".join("".join(one.itertext()).split()) for one in self.all(path)]

    def text(self, path: str = "main") -> str:
        return " ".join(self.texts(path))

    def link(self, words: str) -> str:
        return urljoin(self.response.url, self.all("a")[self.texts("a").index(words)].attrib["href"])

    def form(self, button: str) -> tuple[str, dict[str, str]]:
        """Address and fields of the first form that has a button with this value, text or address."""
        for form in self.all("form"):
            parts = [*form.iter(), *self.all(f"*[@form='{form.get('id')}']")]
            for pressed in (one for one in parts if one.tag == "button"):
                if button in (pressed.get("value"), pressed.get("formaction"), *pressed.itertext()):
                    fields = {one.attrib["name"]: one.get("value", "") for one in parts if one.tag == "input"}
                    for one in (one for one in parts if one.tag == "textarea"):
                        fields[one.attrib["name"]] = "".join(one.itertext()).removeprefix("\n")
                    if pressed.get("name") or not pressed.get("form"):
                        fields["action"] = button
                    return urljoin(
                        self.response.url, pressed.get("formaction", form.get("action", ""))
                    ), fields
        raise AssertionError(f"no button {button} in: {self.text()}")


class Visitor:
    def __init__(self, url: str) -> None:
        self.url, self.cookies = url, requests.cookies.RequestsCookieJar()

    def request(self, method: str, address: str, **options: Any) -> Document:
        with requests.Session() as session:
            session.cookies, session.trust_env = self.cookies, False
            return Document(session.request(method, urljoin(self.url, address), timeout=90, **options))

    def get(self, address: str, status: int = 200, **options: Any) -> Document:
        page = self.request("GET", address, **options)
        assert page.status == status, (address, page.text() or page.response.text)
        return page

    def submit(self, page: Document, button: str, status: int = 200, **typed: str) -> Document:
        address, fields = page.form(button)
        data = {name: text.replace("\n", "\r\n") for name, text in (fields | typed).items()}
        page = self.request("POST", address, data=data, headers={"origin": self.url})
        assert page.status == status, page.text() or page.response.text
        return page

    def confirm(self, page: Document, button: str, status: int = 200, **typed: str) -> Document:
        """Sends a form that is refused with a box to tick, and sends it again with the tick."""
        refused = self.submit(page, button, 400, **typed)
        assert refused.all("input[@name='confirmed']"), refused.text()
        return self.submit(refused, button, status, **typed)

    def sign_in(self, token: str) -> Visitor:
        self.submit(self.get("/sign-in"), "Sign in", token=token)
        return self
