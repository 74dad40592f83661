"""The script behind the button *Copy*, which puts a field's value into the clipboard and never into the page.

It sends the POST of *Download*, so the daemon checks and audits it alike. The buttons stay hidden without it.
"""

from typing import Final

SCRIPT: Final = """
const form = document.getElementById("secret");
const outcome = document.getElementById("copied");

async function fetchValue(button) {
  const body = new URLSearchParams(new FormData(form));  // which names the version that the page shows
  body.set("action", button.value);
  const answer = await fetch(form.getAttribute("action"), {method: "POST", body});
  if (answer.headers.has("content-disposition")) {
    return new TextDecoder("utf-8", {ignoreBOM: true}).decode(await answer.arrayBuffer());
  }
  if (answer.status === 409) throw new Error("this secret has changed meanwhile, so reload the page.");
  const page = new DOMParser().parseFromString(await answer.text(), "text/html");
  if (page.querySelector("form[action='/sign-in']")) {
    location.assign("/sign-in?" + new URLSearchParams({again: 1, next: location.pathname + location.search}));
  }
  throw new Error(page.querySelector("[role=alert]")?.textContent ?? `the status was ${answer.status}`);
}

async function store(value) {
  // Safari allows a write only during the click, so the clipboard gets a promise.
  const blob = value.then(text => new Blob([text], {type: "text/plain"}));
  try {
    await navigator.clipboard.write([new ClipboardItem({"text/plain": blob})]);
    // On the way out of a blob, a text loses its byte order mark.
    if ((await value).charCodeAt(0) === 0xfeff) await navigator.clipboard.writeText(await value);
  } catch {
    await blob;  // which throws if the daemon has refused
    throw new Error("the browser has refused its clipboard. Allow that, or use Reveal or Download.");
  }
}

function label(button, word) {
  button.textContent = word;
  button.setAttribute("aria-label", button.getAttribute("aria-label").replace(/^\\w+/, word));
}

async function copy(button) {
  for (const other of buttons) label(other, "Copy");
  outcome.textContent = outcome.className = "";
  try {
    await store(fetchValue(button));
    label(button, "Copied");
    outcome.className = "unseen";
    outcome.textContent = "Copied.";
  } catch (error) {
    outcome.className = "notice bad";
    outcome.textContent = `Nothing was copied: ${error.message}`;
    outcome.scrollIntoView({block: "nearest"});
  }
}

const buttons = navigator.clipboard ? form.querySelectorAll(".copy") : [];
for (const button of buttons) {
  button.hidden = false;
  button.addEventListener("click", () => copy(button));
}
"""
