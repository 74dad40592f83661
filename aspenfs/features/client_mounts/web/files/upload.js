// Sends chosen or dropped files to the folder of this page, each by one PUT (uploads.py).
const AT_ONCE = 3;
const CHECKED_BYTES = 65536; // a larger file is sent only after a check
const panel = document.getElementById("uploads");
const list = panel.querySelector("ul");
const summary = panel.querySelector("[role=status]");
const replaceAll = document.getElementById("replace-all");
const cancelAll = document.getElementById("cancel-all");

// Each has `path`, `file` (null for an empty folder), `consent` (the fields by which it may replace a file),
// and after a refusal `offer` (the fields that the visitor can consent to) and `hasChanged`.
const waiting = [];
const running = new Set();
const refused = new Set();
let doneCount = 0;

// The stamps of the rows with which this page was opened, and of its own uploads, by their paths in hexadecimal.
// A refreshed listing does not count, since the visitor may have downloaded a file before the refresh.
const stamps = new Map([...document.querySelectorAll("#entries li")].map(({ dataset }) => [dataset.name, dataset.stamp]));

function hex(text) {
  return Array.from(new TextEncoder().encode(text), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

// Returns "" for a path in a listed folder, or on another page of a long listing.
function shownStamp(path) {
  const { after, last, absent } = panel.dataset;
  const name = hex(path.split("/")[0]);
  const wasAbsent = name > after && (!last || name <= last) && !stamps.has(name);
  return stamps.get(hex(path)) ?? (wasAbsent ? absent : "");
}

function add(path, file) {
  waiting.push({ path, file, consent: {} });
}

function advance() {
  while (running.size < AT_ONCE && waiting.length) run(waiting.shift());
  const left = waiting.length + running.size;
  const counts = [[doneCount, "uploaded"], [left, "to go"], [refused.size, "not uploaded"]];
  summary.textContent = counts.filter(([count]) => count).map((pair) => pair.join(" ")).join(", ");
  panel.hidden = !summary.textContent;
  replaceAll.hidden = [...refused].filter(isReplaceable).length < 2;
  cancelAll.hidden = !waiting.length;
  if (!left && doneCount) refreshListing();
}

function isReplaceable(upload) {
  return upload.offer && !upload.offer.without_undo && !upload.hasChanged;
}

async function run(upload) {
  running.add(upload);
  const progress = document.createElement("progress");
  progress.setAttribute("aria-label", upload.path);
  show(upload, progress, button("Cancel", () => upload.request.abort()));
  let refusal = upload.file?.size > CHECKED_BYTES ? await put(upload, null, { check: 1 }) : null;
  refusal ??= await put(upload, upload.file, {}, progress);
  running.delete(upload);
  if (refusal) refuse(upload, refusal);
  else {
    upload.row.remove();
    doneCount += 1;
  }
  advance();
}

// Resolves to null, or to the refusal.
function put(upload, body, fields, progress) {
  const { path, consent } = upload;
  const query = new URLSearchParams({ path, folder: panel.dataset.folder, shown: shownStamp(path), ...consent, ...fields });
  const request = (upload.request = new XMLHttpRequest()); // fetch() reports no progress
  request.open("PUT", `${location.pathname}?${query}`);
  request.responseType = "json";
  request.upload.onprogress = (event) => {
    if (progress && event.total) progress.value = event.loaded / event.total;
  };
  return new Promise((resolve) => {
    request.onload = () => {
      const stamp = request.getResponseHeader("Aspen-Stamp");
      if (stamp) stamps.set(hex(path), stamp);
      resolve(request.status == 204 ? null : refusalOf(request));
    };
    request.onabort = () => resolve({ error: "it was cancelled" });
    request.onerror = () => resolve({ error: "the connection broke, or the file cannot be read" });
    request.send(body);
  });
}

function refusalOf(request) {
  if (request.response?.error) return request.response;
  if (request.status == 401) return { error: "your session has ended: sign in in another tab" };
  return { error: `the server answered with status ${request.status}` };
}

function refuse(upload, { error, replaces, without_undo, modified_ms, has_changed }) {
  refused.add(upload);
  upload.hasChanged = has_changed;
  upload.offer = replaces && { replaces, ...(without_undo && { without_undo }) };
  const cause = document.createElement("span");
  cause.className = "danger grow";
  cause.textContent = modified_ms === undefined ? error : `${error} (modified ${new Date(modified_ms).toLocaleString()})`;
  const label = without_undo ? "Replace without undo" : replaces ? "Replace" : "Try again";
  const skip = () => {
    refused.delete(upload);
    upload.row.remove();
  };
  show(upload, cause, button(label, () => sendAgain(upload)), button("Skip", skip));
}

function sendAgain(upload) {
  refused.delete(upload);
  upload.consent = upload.offer || upload.consent;
  show(upload);
  waiting.push(upload);
}

function show(upload, ...parts) {
  upload.row ??= list.appendChild(document.createElement("li"));
  upload.row.className = "bar";
  const name = document.createElement("bdi");
  name.className = "grow";
  name.textContent = upload.path;
  upload.row.replaceChildren(name, ...parts);
}

function button(label, act) {
  const made = document.createElement("button");
  made.type = "button";
  made.textContent = label;
  made.onclick = () => {
    act();
    advance();
  };
  return made;
}

// A reload would drop the refusals, and a name that is being typed.
async function refreshListing() {
  const answer = await fetch(location.href);
  const page = new DOMParser().parseFromString(await answer.text(), "text/html");
  const isSameFolder = page.getElementById("uploads")?.dataset.folder == panel.dataset.folder;
  if (isSameFolder) document.getElementById("listing").replaceWith(page.getElementById("listing"));
}

async function addDropped(entry) {
  const path = entry.fullPath.slice(1);
  try {
    if (entry.isFile) return add(path, await new Promise((resolve, reject) => entry.file(resolve, reject)));
    const reader = entry.createReader();
    const read = () => new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    let children = await read();
    if (!children.length) add(`${path}/`, null);
    for (; children.length; children = await read()) {
      for (const child of children) await addDropped(child);
    }
  } catch {
    const upload = { path };
    refuse(upload, { error: "the browser cannot read it" });
    upload.row.querySelector("button").remove(); // there is nothing to send again
  }
}

for (const opener of document.querySelectorAll("[data-opens]")) {
  const input = document.getElementById(opener.dataset.opens);
  opener.hidden = false;
  opener.onclick = () => input.click();
  input.onchange = () => {
    for (const file of input.files) add(file.webkitRelativePath || file.name, file);
    input.value = "";
    advance();
  };
}

replaceAll.onclick = () => {
  [...refused].filter(isReplaceable).forEach(sendAgain);
  advance();
};

cancelAll.onclick = () => {
  for (const upload of waiting.splice(0)) upload.row?.remove();
  for (const upload of running) upload.request.abort();
};

document.ondragover = (event) => {
  if (!event.dataTransfer.types.includes("Files")) return;
  event.preventDefault();
  document.body.classList.add("dropping");
};

document.ondragleave = () => document.body.classList.remove("dropping");

document.ondrop = async (event) => {
  document.body.classList.remove("dropping");
  if (!event.dataTransfer.types.includes("Files")) return;
  event.preventDefault();
  // The items are gone after the first await.
  const items = [...event.dataTransfer.items].map((item) => [item.webkitGetAsEntry(), item.getAsFile()]);
  for (const [entry, file] of items) {
    if (entry) await addDropped(entry);
    else if (file) add(file.name, file);
  }
  advance();
};

addEventListener("beforeunload", (event) => {
  if (running.size) event.preventDefault();
});
