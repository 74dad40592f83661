"""Finds the buttons that send a POST: in the site's templates, and on a page with their fields."""

import re
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qs, urljoin, urlsplit

import aspenfs

# By the address that a form is sent to. Any other is called by its first part, and by its tab.
_PAGES = {
    r"/forge/-/new": "new repository",
    r"/forge/.*/-/settings": "settings",
    r"/forge/.*/-/issues/new": "new issue",
    r"/forge/.*/-/patches/new": "new patch",
    r"/forge/.*/-/(issues|patches)/\d+(/changes)?": "item",
    r"/people/.+": "person",
}


class Button(NamedTuple):
    """`key` names it in the table of forms: its page, and its action or else its label."""

    key: str
    value: str
    label: str
    address: str
    fields: dict

    def press(self, visitor, typed=None):
        typed = typed or {}
        assert typed.keys() <= self.fields.keys() | {"confirmed"}, f"{self.key} has only {[*self.fields]}"
        data = {name: text.replace("\n", "\r\n") for name, text in (self.fields | typed).items()}
        return visitor.request("POST", self.address, data=data, headers={"origin": visitor.url})


def buttons_on(page):
    for form in page.all("form[@method='post']"):
        controls = [one for one in form.iter() if not one.get("form")]
        controls += page.all(f"*[@form='{form.get('id')}']")
        fields = _fields(controls)
        for button in (one for one in controls if one.tag == "button" and one.get("type") != "button"):
            target = button.get("formaction", form.get("action", ""))
            # Unlike a browser, urljoin keeps the page's query for "?".
            address = urljoin(page.response.url.partition("?")[0] if target else page.response.url, target)
            label = " ".join("".join(button.itertext()).split())
            pressed = {button.get("name"): button.get("value")} if button.get("name") else {}
            key = f"{_page_name(address)}: {_action(button, label, fields)}"
            yield Button(key, button.get("value", ""), label, address, fields | pressed)


def button_on(page, key, having=""):
    """Returns the first button with that key, and with the text `having` in a field. Or None."""
    found = (one for one in buttons_on(page) if one.key == key and having in repr(one.fields))
    return next(found, None)


def _fields(controls):
    fields = {}
    for one in controls:
        if one.tag == "textarea" and one.get("name"):
            fields[one.get("name")] = "".join(one.itertext()).removeprefix("\n")
        elif one.tag == "select":
            [chosen, *_] = one.findall("option[@selected]") + one.findall("option")
            fields[one.get("name")] = chosen.get("value", "".join(chosen.itertext()))
        elif one.tag == "input" and one.get("type") != "checkbox":
            fields[one.get("name")] = one.get("value", "")
        elif one.tag == "input" and "checked" in one.attrib:
            fields[one.get("name")] = one.get("value", "on")
    return fields


def _page_name(address):
    parts = urlsplit(address)
    for pattern, name in _PAGES.items():
        if re.fullmatch(pattern, parts.path):
            return name
    return " ".join([parts.path.split("/")[1].removeprefix("~"), *parse_qs(parts.query).get("tab", [])])


def _action(button, label, fields):
    match button.get("name"):
        case "action":  # a field or a thread may follow, and a rollback has only its version
            return re.sub(r"^\d+$", "roll back", re.split("[: ]", button.get("value"))[0])
        case "sign_out":
            return f"{fields['action']}, {button.get('value')}"
        case None if button.get("formaction"):  # it shows the diff in another way
            return "view"
    return label


def buttons_in_templates():
    """Yields the template, value and label of each button of a POST, with * for what Jinja fills in."""
    for template in sorted(Path(aspenfs.__file__).parent.rglob("templates/*.html")):
        source = re.sub(r"(?s)\{\{.*?\}\}|\{%.*?%\}|\{#.*?#\}", "*", template.read_text())
        without_searches = re.sub(r'(?s)<form(?![^>]*method="post").*?</form>', "", source)
        for attributes, label in re.findall(r"(?s)<button([^>]*)>(.*?)</button>", without_searches):
            if 'type="button"' not in attributes and "popovertarget" not in attributes:
                value = re.search(r' value="([^"]*)"', attributes)
                yield template.name, value[1] if value else "", label
