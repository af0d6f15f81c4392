// Live updates, dialogs and keyboard shortcuts. The server renders all HTML.
"use strict";

const $ = (selector) => document.querySelector(selector);
const parse = (html) => new DOMParser().parseFromString(html, "text/html");
const isPlainText = (response) => response.headers.get("Content-Type").startsWith("text/plain");
const dataTime = (page) => page.getElementById("stale").dataset.time;
const keyOf = (node) => node?.getAttribute?.("id") ?? node?.getAttribute?.("aria-label");
const FIELDS = "input:not([type=hidden]), textarea";
const INTERVAL_MS = 1000;
const TIMEOUT_MS = 8000;
const DOUBLE_CLICK_MS = 500;

// The console answers with 401 if another tab has logged in as someone else.
const VIEWER = { "X-Viewer": $(".frame").dataset.viewer };

let paused = false;
let refreshing = false;
let pending = false;
let timer = 0;
let lastFresh = dataTime(document);
let problem = $("#stale").textContent;
let editor = null; // the form of the open dialog that the user has typed in, and the URL that it came from

// Updates `node` in place, so that focus, selection and open <details> survive.
function morph(node, next) {
  if (node.nodeName !== next.nodeName || keyOf(node) !== keyOf(next)) return node.replaceWith(next);
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.nodeValue !== next.nodeValue) node.nodeValue = next.nodeValue;
    return;
  }
  for (const { name } of [...node.attributes]) {
    if (!next.hasAttribute(name) && name !== "open") node.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (node.getAttribute(name) !== value && name !== "open") node.setAttribute(name, value);
  }
  morphChildren(node, [...next.childNodes]);
}

// A child with an ID or a label keeps its element wherever it moves. The others are matched by position.
function morphChildren(node, children) {
  const wanted = new Set(children.map(keyOf));
  const existing = new Map();
  for (const child of [...node.children].filter(keyOf)) {
    if (wanted.has(keyOf(child))) existing.set(keyOf(child), child);
    else child.remove();
  }
  children.forEach((child, index) => {
    const current = node.childNodes[index];
    const match = keyOf(child) ? existing.get(keyOf(child)) : keyOf(current) ? undefined : current;
    existing.delete(keyOf(child));
    if (match?.contains(document.activeElement)) {
      // Moving an element takes its focus away, so remove what is in front of it instead.
      while (node.childNodes[index] !== match) node.childNodes[index].remove();
    } else if (match !== current || !match) node.insertBefore(match ?? child, current ?? null);
    if (match) morph(match, child);
  });
  while (node.childNodes.length > children.length) node.lastChild.remove();
}

function showStatus() {
  const state = problem ? "stale" : paused ? "paused" : "live";
  $("#status").dataset.state = state;
  $("#status").textContent = { stale: "Stale", paused: "Paused", live: "Live" }[state];
  $("#pause").textContent = paused ? "Resume" : "Pause";
  const banner = problem && lastFresh ? `${problem} Showing data from ${lastFresh}.` : problem;
  if ($("#stale").textContent !== banner) $("#stale").textContent = banner;
}

async function update() {
  const url = location.href;
  // A refresh loads no history, so the first request after an outage does not count as one.
  const headers = problem ? VIEWER : { ...VIEWER, "X-Refresh": "1" };
  const response = await fetch(url, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.status === 401) return location.reload();
  const text = await response.text();
  if (isPlainText(response)) problem = text;
  else if (response.status >= 500) problem = "The page could not be refreshed.";
  else if (url === location.href) {
    const page = parse(text);
    for (const id of ["nav", "main"]) morph(document.getElementById(id), page.getElementById(id));
    lastFresh = dataTime(page);
    problem = page.getElementById("stale").textContent;
  }
}

async function refresh() {
  pending = refreshing;
  if (refreshing) return;
  refreshing = true;
  clearTimeout(timer);
  try {
    await update();
  } catch (error) {
    problem = error.name === "TimeoutError" ? "The console is not responding." : "The console is unreachable.";
  }
  refreshing = false;
  showStatus();
  timer = pending ? setTimeout(refresh, 200) : setTimeout(poll, INTERVAL_MS);
}

// Pages poll because browsers allow only six connections per host, which six event streams would use up.
function poll() {
  if (!paused && !document.hidden) refresh();
}

function togglePause() {
  paused = !paused;
  showStatus();
  poll();
}

function toast(message) {
  $("#toast").textContent = message;
  setTimeout(() => $("#toast").textContent === message && ($("#toast").textContent = ""), 6000);
}

// Returns the status, and either the next dialog or a text, such as the outcome of a change. Status 0 is no response.
async function request(url, options) {
  try {
    const response = await fetch(url, { ...options, headers: VIEWER });
    if (response.status === 401) location.reload();
    const text = await response.text();
    const prompt = isPlainText(response) ? null : parse(text).querySelector(".prompt");
    return { status: response.status, prompt, text: isPlainText(response) ? text : "The request failed." };
  } catch {
    const doubt = options?.body.has("confirmed") ? " The change may have been applied, or may still be." : "";
    return { status: 0, text: `The console is unreachable.${doubt}` };
  }
}

function showPrompt(prompt) {
  const dialog = $("#dialog");
  const isNextStep = dialog.open;
  dialog.replaceChildren(prompt);
  if (!dialog.open) dialog.showModal();

  // A button that appears under the pointer, or that gets the focus, would take a repeated click or Enter.
  prompt.classList.add("new");
  setTimeout(() => prompt.classList.remove("new"), DOUBLE_CLICK_MS);
  (prompt.querySelector(FIELDS) ?? prompt.querySelector(isNextStep ? "h2" : "[data-close]")).focus();
  dialog.scrollTop = 0; // the focus may be at the end of a long review
}

async function openDialog(url) {
  const { prompt, text } = await request(url);
  editor = prompt?.querySelector(FIELDS) ? { form: prompt, url } : null;
  if (prompt) showPrompt(prompt);
  else toast(text);
}

async function submit(form) {
  const button = form.querySelector("[type=submit]");
  button.disabled = true;
  const body = new URLSearchParams(new FormData(form));
  const response = await request(form.getAttribute("action"), { method: "POST", body });
  button.disabled = false;

  // The user has closed the dialog meanwhile, and may be typing in another. Only the outcome of a change matters then.
  if (!form.closest("dialog[open]")) {
    if (body.has("confirmed")) toast(reasonOf(response));
    return refresh();
  }

  if (response.status !== 200 && editor) return returnToEditor(response);
  if (response.prompt) return showPrompt(response.prompt);
  $("#dialog").close();
  toast(response.text);
  refresh();
}

function reasonOf({ prompt, text }) {
  return prompt ? [...prompt.querySelectorAll("p")].map((part) => part.textContent).join(" ") : text;
}

// Shows the reason for a refusal above what the user has typed.
async function returnToEditor(response) {
  // After a conflict, the form must be based on the new state, or it would conflict again.
  const renewed = response.status === 409 ? await request(editor.url) : null;
  if (renewed?.status === 200) {
    const typed = editor.form.querySelectorAll(FIELDS);
    renewed.prompt.querySelectorAll(FIELDS).forEach((field, index) => (field.value = typed[index].value));
    editor.form = renewed.prompt;
  }

  const notice = document.createElement("p");
  Object.assign(notice, { className: "notice bad", role: "alert", textContent: reasonOf(response) });
  editor.form.querySelector("[role=alert]")?.remove();
  editor.form.querySelector("h2").after(notice);
  showPrompt(editor.form);
}

document.addEventListener("click", (event) => {
  const target = event.target.closest("[data-action], [data-close], [data-copy], #pause, #help-button");
  if (event.detail > 1 && event.target.closest(".prompt button")) return event.preventDefault(); // a double click
  if (!target) return;
  if (target.dataset.action) openDialog(target.dataset.action);
  else if (target.dataset.copy) navigator.clipboard.writeText(target.dataset.copy).then(() => toast("Copied"));
  else if (target.id === "pause") togglePause();
  else if (target.id === "help-button") $("#help").showModal();
  else target.closest("dialog")?.close();
});

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (form.role === "search") event.preventDefault();
  if (!form.matches(".prompt")) return;
  event.preventDefault();
  if (!form.querySelector("[type=submit]").disabled) submit(form);
});

document.addEventListener("input", (event) => {
  if (event.target.id !== "search") return;
  const url = event.target.form.getAttribute("action");
  const query = event.target.value && `${url.includes("?") ? "&" : "?"}q=${encodeURIComponent(event.target.value)}`;
  history.replaceState(null, "", url + query);
  refresh();
});

// In a value of one line, Enter submits as it does in any other field, instead of adding a line break.
document.addEventListener("keydown", (event) => {
  const field = event.target;
  if (event.key !== "Enter" || event.shiftKey || event.isComposing || !field.matches(".prompt textarea")) return;
  if (field.value.includes("\n")) return;
  event.preventDefault();
  field.form.requestSubmit();
});

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, textarea, dialog")) return;
  if (event.key === "/") $("#search")?.focus();
  else if (event.key === "?") $("#help").showModal();
  else if (event.key === "p") togglePause();
  else if (/^[1-9]$/.test(event.key)) document.querySelectorAll("#nav a")[event.key - 1]?.click();
  else return;
  event.preventDefault();
});

document.addEventListener("visibilitychange", poll);
timer = setTimeout(poll, INTERVAL_MS);
showStatus();
