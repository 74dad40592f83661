"""The script behind the button *Copy* of a text that the page has, such as a link that is shown once.

The macro `copy_button` makes the buttons. They stay hidden without the script, and a click on the text then
selects all of it.
"""

from typing import Final

COPY_SCRIPT: Final = """
async function copy(button) {
  for (const other of buttons) other.nextElementSibling.textContent = "";
  const source = document.getElementById(button.value);
  const outcome = button.nextElementSibling;
  try {
    await navigator.clipboard.writeText(source.textContent);
    outcome.textContent = "Copied.";
  } catch {
    source.closest("details")?.setAttribute("open", "");
    getSelection().selectAllChildren(source);
    outcome.textContent = "The browser denied access to the clipboard. Copy the selected text yourself.";
  }
}

const buttons = document.querySelectorAll(".copier button");
for (const button of buttons) {
  button.parentElement.hidden = false;
  button.addEventListener("click", () => copy(button));
}
"""
