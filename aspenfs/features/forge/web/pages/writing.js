// The script of the pages on which one writes an issue, a patch or a comment. `writing.py` describes it.
const page = document.getElementById("writing").dataset;
const all = (selector, root = document) => [...root.querySelectorAll(selector)];

// --- Drafts ---

// A draft is {text, shown, sent}. `shown` is the text with which an edit began. `sent` is what `isStored` looks for,
// once the draft was sent. Without storage, the first step throws, and the page works as it does without scripts.
const draftKeys = () => Object.keys(localStorage).filter((key) => key.startsWith("draft\n"));
const ownStart = `draft\n${page.user}\n`;
const repositoryStart = `${ownStart}${page.repository}/`;
const pageStart = `${repositoryStart}${page.subject}\n`;
const readDraft = (key) => JSON.parse(localStorage.getItem(key));
const BOXES = ".writing textarea, input[name=title], input[name=labels], aside label input, #merge [form]:not(button)";
const MERGE_FIELDS = ["body:message", "method", "delete_branch"];
const boxesIn = (root) => all(BOXES, root);
const shownField = (box) => box.form.querySelector(`[name="shown.${box.name}"]`);
const untouchedText = (box) => shownField(box)?.value ?? box.options?.[0].value ?? "";
const isForNewItem = (box) => box.form.elements.title && !box.closest(".edit");

function textOf(box) {
  if (box.type !== "checkbox") return box.value;
  return box.checked ? "on" : "";
}

function setText(box, text) {
  if (box.type === "checkbox") box.checked = Boolean(text);
  else box.value = text;
}

function keyOf(box) {
  const edited = box.closest(".edit")?.parentElement.id;
  return pageStart + (edited ? `${edited} ${box.name}` : box.name);
}

// As `_digest` in writing.py: the CRC-32 of a text without its white space.
function digest(text) {
  let crc = -1;
  for (const byte of new TextEncoder().encode(text.replace(/[\t-\r ]/g, ""))) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0xedb88320 : 0);
  }
  return ~crc >>> 0;
}

function save(box, sent = null) {
  const [text, shown] = [textOf(box), untouchedText(box)];
  if (text.trim() === shown.trim()) localStorage.removeItem(keyOf(box));
  else localStorage.setItem(keyOf(box), JSON.stringify({ text, shown, sent }));
}

// The answer may be an error or the sign-in page, so a draft stays until a page shows that it was stored.
// That of an edit then equals its box, and those of a merge end with the merge.
function noteSending(box) {
  const isNamesOrTarget = box.closest("aside");
  if (isNamesOrTarget) {
    // They are stored in another spelling and order, so no page could tell. Each refusal hands them back.
    localStorage.removeItem(keyOf(box));
  } else if (!box.closest(".edit, #merge")) {
    const text = isForNewItem(box) ? box.form.elements.title.value : box.value;
    save(box, { digest: digest(text), after: Number(page.newest) });
  }
}

// The same text with an earlier number was there before, and says nothing about this draft.
function isStored(key, { sent }) {
  const stored = JSON.parse(page.stored);
  if (key.startsWith(pageStart) && MERGE_FIELDS.includes(key.slice(pageStart.length))) return stored.is_merged;
  const matches = ([textDigest, number]) => textDigest === sent?.digest && number > sent.after;
  if (key.startsWith(pageStart)) return stored.comments.some(matches);
  return key.startsWith(repositoryStart + stored.opened_at) && stored.titles.some(matches);
}

function dropStoredDrafts() {
  for (const key of draftKeys()) {
    if (!key.startsWith(ownStart) || isStored(key, readDraft(key))) localStorage.removeItem(key);
  }
}

// Release 0.11.0 has kept drafts by their repository's address.
function adoptFormerDrafts() {
  const formerStart = `${ownStart}${page.base}/`;
  for (const key of draftKeys().filter((candidate) => candidate.startsWith(formerStart))) {
    localStorage.setItem(repositoryStart + key.slice(formerStart.length), localStorage.getItem(key));
    localStorage.removeItem(key);
  }
}

function unfold(box) {
  box.closest(".edit, footer > details, aside details")?.setAttribute("open", "");
  box.closest(".thread")?.setAttribute("open", "");
}

function fill(box, draft) {
  setText(box, draft.text);
  if (shownField(box)) shownField(box).value = draft.shown; // so that it overwrites no later edit unseen
  unfold(box);
}

function restore(box) {
  const draft = readDraft(keyOf(box));
  box.autocomplete = "off"; // else Back would fill in a text that was sent
  if (!draft) {
    if (box.form.matches("#reply, aside form")) save(box); // the daemon may have handed a text back
  } else if (textOf(box).trim() === draft.text.trim()) {
    save(box); // an edit was stored, or a refusal has handed it back, perhaps with a newer text to replace
    if (readDraft(keyOf(box))) unfold(box);
  } else {
    fill(box, draft);
  }
}

const typedInThisTab = new WeakSet(); // the boxes

// Another tab has changed, sent or discarded a draft. This tab must not send or save an older copy of it.
function followOtherTab({ key, oldValue }) {
  const box = boxesIn(document).find((candidate) => keyOf(candidate) === key);
  if (!box) return;
  const draft = readDraft(key);
  if (isForNewItem(box) && typedInThisTab.has(box)) {
    // The tabs may write two issues or patches, which share a key. It is free again once the other is filed.
    const former = JSON.parse(oldValue);
    if (!draft && former?.sent && !former.text.includes(box.value)) save(box);
  } else if (draft) {
    fill(box, draft);
  } else {
    setText(box, untouchedText(box));
  }
  countUnsent();
}

function countUnsent() {
  const count = all(".writing textarea[form=reply]").filter((box) => box.value.trim()).length;
  for (const place of all(".unsent-count")) place.textContent = count ? `(${count} unsent)` : "";
}

// --- The buttons of a box: Write, Preview and Discard ---

async function post(address, fields) {
  const body = new URLSearchParams({ ...fields, "shown.repository": page.repository });
  const answer = await fetch(address, { method: "POST", body });
  return new DOMParser().parseFromString(await answer.text(), "text/html");
}

function newButton(words, act) {
  const button = Object.assign(document.createElement("button"), { type: "button", className: "link" });
  button.textContent = words;
  button.addEventListener("click", act);
  return button;
}

async function previewOf(text) {
  const answer = await post(location.pathname, { preview: "body", body: text }).catch(() => null);
  const cause = answer?.querySelector("[role=alert]")?.textContent ?? "Try again, or reload the page.";
  return answer?.querySelector("#preview .prose") ?? `There is no preview. ${cause}`;
}

function addPreview(writing) {
  const box = writing.querySelector("textarea");
  const preview = Object.assign(document.createElement("div"), { className: "box preview", hidden: true });
  const tabs = Object.assign(document.createElement("div"), { className: "switch" });
  const choose = (chosen) => {
    for (const tab of tabs.children) tab.ariaCurrent = tab === chosen ? "true" : null;
    box.hidden = chosen !== tabs.firstChild;
    preview.hidden = !box.hidden;
  };
  const showText = () => {
    choose(tabs.firstChild);
    box.focus();
  };
  const showPreview = async () => {
    preview.replaceChildren(await previewOf(box.value));
    preview.style.minHeight = `${box.offsetHeight}px`;
    choose(tabs.lastChild);
  };
  tabs.append(newButton("Write", showText), newButton("Preview", showPreview));
  choose(tabs.firstChild);
  writing.prepend(tabs);
  writing.append(preview);
}

function discard(holder) {
  for (const box of boxesIn(holder)) localStorage.removeItem(keyOf(box));
  if (holder.matches(".edit")) return location.reload(); // for the stored text
  const row = holder.closest("tr.below");
  holder.remove();
  if (row && !row.querySelector(".box")) row.remove();
  countUnsent();
}

function equip(root) {
  boxesIn(root).forEach(restore);
  all(".writing", root).forEach(addPreview);
  for (const holder of all(".unsent, .edit", root)) {
    all(".bar", holder).at(-1).append(newButton("Discard", () => discard(holder)));
  }
}

// --- Comments on lines ---

const fileOf = (path) => all(".file").find((file) => file.dataset.path === path);

// Returns the cell below a line of the diff, or null if the page lacks that line.
function cellBelow(path, line) {
  const file = fileOf(path);
  const row = file && document.getElementById(file.id + line)?.closest("tr");
  if (!row) return null;
  if (row.nextElementSibling?.matches(".below")) return row.nextElementSibling.cells[0];
  const below = Object.assign(document.createElement("tr"), { className: "below" });
  row.after(below);
  return Object.assign(below.insertCell(), { colSpan: row.cells.length });
}

// Only the daemon can tell which line of a revision a line of the diff is. Returns the boxes' text areas.
async function addBoxes(address, fields) {
  const answer = await post(address, { ...fields, boxes: "only" });
  return all("#boxes > div", answer).map((holder) => {
    const name = holder.querySelector("textarea").name;
    if (!document.getElementsByName(name).length) {
      const cell = cellBelow(holder.dataset.path, holder.dataset.line);
      if (!cell) holder.querySelector("label").firstChild.textContent = `${holder.dataset.apart} `;
      (cell ?? document.getElementById("unplaced")).append(holder);
      equip(holder);
      holder.replaceWith(holder.firstElementChild);
    }
    return document.getElementsByName(name)[0];
  });
}

async function commentOnLine(button) {
  const [box] = await addBoxes(button.formAction, {}).catch(() => []);
  if (box) box.focus();
  else button.form.requestSubmit(button); // for the page that gives the cause
}

async function restoreLineComments() {
  const keys = draftKeys().filter((key) => key.startsWith(pageStart));
  const names = keys.map((key) => key.slice(pageStart.length)).filter((name) => /:(old|new):/.test(name));
  if (!names.length || !page.boxes) return;
  const boxes = await addBoxes(page.boxes, Object.fromEntries(names.map((name) => [name, "typed"]))).catch(() => []);
  const warning = "Your unsent comments on lines could not be shown: reload the page.";
  if (!boxes.length) document.getElementById("unplaced").append(warning);
}

// --- The place in a diff, and its folded files ---

const foldedKey = `folded\n${page.repository}/${page.subject}`;

function restoreFolds() {
  for (const path of JSON.parse(sessionStorage.getItem(foldedKey)) ?? []) fileOf(path)?.removeAttribute("open");
  for (const file of all(".file")) {
    file.addEventListener("toggle", () => {
      const paths = new Set(JSON.parse(sessionStorage.getItem(foldedKey)));
      if (file.open) paths.delete(file.dataset.path);
      else paths.add(file.dataset.path);
      sessionStorage.setItem(foldedKey, JSON.stringify([...paths]));
    });
    // A header that has stayed in view would otherwise vanish with the rest of its file.
    file.firstElementChild.addEventListener("click", () => {
      if (file.getBoundingClientRect().top < 0) file.scrollIntoView();
    });
  }
}

function rememberPlace(button) {
  const row = button?.closest("tr.below")?.previousElementSibling;
  const line = row?.id ? row : row?.querySelector("[id]");
  if (line) sessionStorage.setItem("place", JSON.stringify([line.id, line.getBoundingClientRect().top]));
}

function restorePlace() {
  const [id, top] = JSON.parse(sessionStorage.getItem("place")) ?? [];
  sessionStorage.removeItem("place");
  const line = id && document.getElementById(id);
  if (line && !document.querySelector("[role=alert]")) scrollBy(0, line.getBoundingClientRect().top - top);
}

function markPresentFile() {
  const present = all(".file").find((file) => file.getBoundingClientRect().bottom > 40);
  for (const link of all(".changed-files li a")) link.ariaCurrent = link.hash === `#${present?.id}` ? "true" : null;
}

// --- The start ---

adoptFormerDrafts();
dropStoredDrafts();
equip(document);
restoreFolds();
markPresentFile();

// No text depends on this page any longer. So links may replace it, and a reload need not send a form again.
for (const precaution of all("base, .without-drafts")) precaution.remove();
history.replaceState(null, "", location.href);

addEventListener("input", (event) => {
  typedInThisTab.add(event.target);
  if (boxesIn(document).includes(event.target)) save(event.target);
  countUnsent();
});
addEventListener("storage", followOtherTab);
addEventListener("submit", (event) => {
  for (const box of boxesIn(document)) {
    if (box.form === event.target && readDraft(keyOf(box))) noteSending(box);
  }
  rememberPlace(event.submitter);
});
addEventListener("click", (event) => {
  const button = event.target.closest("button[formaction]:not([name])");
  if (!button) return;
  event.preventDefault();
  if (button.matches(".ask")) commentOnLine(button);
  else location.assign(button.formAction); // another view of the diff
});
addEventListener("scroll", markPresentFile);

const loaded = new Promise((resolve) => addEventListener("load", resolve));
Promise.all([restoreLineComments(), loaded]).then(() => {
  countUnsent();
  restorePlace();
  page.ready = "yes";
});
