// Live updates, dialogs and keyboard shortcuts. The server renders all HTML.
"use strict";

const $ = (selector) => document.querySelector(selector);
const parse = (html) => new DOMParser().parseFromString(html, "text/html");
const isPlainText = (response) => response.headers.get("Content-Type").startsWith("text/plain");
const dataTime = (page) => new Date(page.getElementById("stale").dataset.time * 1000 || Date.now());
const INTERVAL_MS = 1000;
const TIMEOUT_MS = 8000;

let paused = false;
let refreshing = false;
let pending = false;
let timer = 0;
let lastFresh = dataTime(document);
let problem = $("#stale").textContent;

// Updates `node` in place, so that focus, selection and open <details> survive.
function morph(node, next) {
  if (node.nodeName !== next.nodeName || node.id !== next.id) return node.replaceWith(next);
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
  const children = [...next.childNodes];
  const wanted = new Set(children.map((child) => child.id));
  const existing = new Map();
  for (const child of [...node.children].filter((child) => child.id)) {
    if (wanted.has(child.id)) existing.set(child.id, child);
    else child.remove();
  }
  children.forEach((child, index) => {
    const current = node.childNodes[index];
    const match = child.id ? existing.get(child.id) : current?.id ? undefined : current;
    if (match !== current || !match) node.insertBefore(match ?? child, current ?? null);
    if (match) morph(match, child);
  });
  while (node.childNodes.length > children.length) node.lastChild.remove();
}

function showStatus() {
  const state = problem ? "stale" : paused ? "paused" : "live";
  $("#status").dataset.state = state;
  $("#status").textContent = { stale: "Stale", paused: "Paused", live: "Live" }[state];
  $("#pause").textContent = paused ? "Resume" : "Pause";
  const banner = problem ? `${problem} Showing data from ${lastFresh.toLocaleTimeString()}.` : "";
  if ($("#stale").textContent !== banner) $("#stale").textContent = banner;
}

async function update() {
  const url = location.href;
  const response = await fetch(url, { headers: { "X-Refresh": "1" }, signal: AbortSignal.timeout(TIMEOUT_MS) });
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

// The response is either the next dialog or, as plain text, the outcome of a change.
async function openDialog(url, options) {
  const dialog = $("#dialog");
  try {
    const response = await fetch(url, options);
    if (response.status === 401) return location.reload();
    const text = await response.text();
    if (isPlainText(response)) {
      dialog.close();
      toast(text);
      return refresh();
    }
    dialog.replaceChildren(parse(text).querySelector(".prompt"));
    if (!dialog.open) dialog.showModal();
    dialog.querySelector("input:not([type=hidden]), textarea, [data-close]").focus();
  } catch {
    dialog.close();
    toast("The console is unreachable. The change may have been applied, or may still be.");
  }
}

document.addEventListener("click", (event) => {
  const target = event.target.closest("[data-action], [data-close], [data-copy], #pause, #help-button");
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
  form.querySelector("[type=submit]").disabled = true;
  openDialog(form.getAttribute("action"), { method: "POST", body: new URLSearchParams(new FormData(form)) });
});

document.addEventListener("input", (event) => {
  if (event.target.id !== "search") return;
  const url = event.target.form.getAttribute("action");
  const query = event.target.value && `${url.includes("?") ? "&" : "?"}q=${encodeURIComponent(event.target.value)}`;
  history.replaceState(null, "", url + query);
  refresh();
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
