"""The only script of the console's pages.

It stores the session key, fills in the name that the user last entered, and refreshes the page
every few seconds. Invariants: a refresh preserves anything that the user has opened, typed,
selected or focused; a hidden page makes no requests.
"""

SCRIPT = """\
"use strict";
const pause = 4000;
const base = (location.pathname.match(/^\\/at\\/[0-9a-f]{16}/) || [""])[0];
const memory = {
  get: name => { try { return localStorage.getItem(name); } catch { return null; } },
  set: (name, value) => { try { localStorage.setItem(name, value); } catch { /* private mode */ } },
};

// The page after a login carries the form key of this session.
const login = document.querySelector("main[data-key]");
if (login) {
  memory.set(`key ${login.dataset.base}`, login.dataset.key);
  location.replace(login.dataset.base + login.dataset.to);
}

function prepare() {
  for (const one of document.querySelectorAll("form[method=post] input[name=key]"))
    one.value = memory.get(`key ${base}`) || "";
  for (const one of document.querySelectorAll("input[name=by]"))
    if (!one.value) one.value = memory.get("name") || "";
}
addEventListener("submit", event => {
  const name = event.target.elements.by;
  if (name && name.value.trim()) memory.set("name", name.value.trim());
  if (event.target.matches("[action$='/leave']")) memory.set(`key ${base}`, "");
});
// When a button opens its form, scroll to the form and focus its first empty field.
addEventListener("toggle", event => {
  const form = event.target.open && event.target.querySelector("form[method=post]");
  if (!form) return;
  form.scrollIntoView({block: "nearest"});
  const fields = [...form.querySelectorAll("input:not([type=hidden]), textarea")];
  (fields.find(one => !one.value) || form.elements.reason)?.focus({preventScroll: true});
}, true);
// Show the confirmation of an action only once.
const address = new URL(location.href);
if (address.searchParams.has("done")) {
  address.searchParams.delete("done");
  history.replaceState(null, "", address);
}
// On a narrow screen, the link to this page may be scrolled out of view.
document.querySelector("nav [aria-current]")?.scrollIntoView({block: "nearest", inline: "center"});
// After navigating back, fill in the forms again so that they can be resubmitted.
addEventListener("pageshow", prepare);

// ---- refreshing the page --------------------------------------------------------------------

const typed = node => node.nodeType === 1 &&
  [...node.querySelectorAll("input:not([type=hidden], [name=by]), select, textarea")].some(one =>
    one.matches("select") ? !one.selectedOptions[0]?.defaultSelected && one.selectedIndex > 0
      : one.type === "checkbox" ? one.checked : one.value !== one.defaultValue);
const inUse = node => node.contains(document.activeElement) || typed(node) || selected(node);
const selected = node => {
  const now = getSelection();
  return !now.isCollapsed && now.containsNode(node, true);
};

function renewNode(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeType !== 1) { if (!selected(old)) old.data = fresh.data; return; }
  for (const {name, value} of [...fresh.attributes])
    if (name !== "open" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  for (const {name} of [...old.attributes])
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  renewChildren(old, fresh);
}

// Children are matched by their data-id, or else by their position and node name.
function renewChildren(old, fresh) {
  const idOf = node => node.nodeType === 1 ? node.dataset.id : undefined;
  const known = new Map([...old.children].map(one => [idOf(one), one]));
  let at = old.firstChild;
  for (const next of [...fresh.childNodes]) {
    const id = idOf(next);
    let match = id === undefined ? at : known.get(id);
    if (match && (match.nodeName !== next.nodeName || idOf(match) !== id)) match = undefined;
    if (!match) { old.insertBefore(next, at); continue; }
    if (match !== at) {
      // Moving a focused element loses the focus, so move the others instead.
      if (!match.contains(document.activeElement)) old.insertBefore(match, at);
      else while (at !== match) { const other = at; at = at.nextSibling; other.remove(); }
    }
    at = match.nextSibling;
    renewNode(match, next);
  }
  while (at) {
    const gone = at;
    at = at.nextSibling;
    if (gone.nodeType !== 1 || !inUse(gone)) gone.remove();
  }
}

function tell(words, link) {
  let box = document.getElementById("tell");
  if (!words) { if (box) box.remove(); return; }
  if (!box) {
    box = document.createElement("p");
    box.id = "tell";
    box.setAttribute("role", "alert");
    document.body.append(box);
  }
  if (box.dataset.words === words) return;
  box.dataset.words = words;
  box.replaceChildren(words);
  if (link) {
    const to = document.createElement("a");
    to.href = location.href;
    to.textContent = link;
    box.append(" ", to);
  }
}

function tellTime() {
  const clock = document.getElementById("clock");
  if (clock) clock.textContent = `as of ${new Date().toLocaleTimeString()}`;
}

let tag = "";
async function renew() {
  const main = document.querySelector("main[data-live]");
  if (!main) return;
  // Rows must not move while some are being selected.
  if (!document.hidden && !main.querySelector("td :checked")) {
    try {
      const answer = await fetch(location.href, {
        headers: {accept: "text/html", "x-renew": "1", "if-none-match": tag}, cache: "no-store",
      });
      if (answer.status === 401) tell("Your session has expired.", "Log in again");
      else if (answer.status !== 304 && !answer.ok) {
        const failure = new DOMParser().parseFromString(await answer.text(), "text/html");
        const cause = failure.querySelector(".message.bad")?.textContent.split(";")[0];
        tell(`Refresh failed; this page is stale${cause ? `: ${cause}` : ""}.`);
      } else {
        tell("");
        if (answer.status !== 304) {
          const text = await answer.text();
          const fresh = new DOMParser().parseFromString(text, "text/html");
          const next = fresh.querySelector("main"), links = fresh.querySelector("header nav");
          tag = answer.headers.get("etag") || "";
          // Erased content must disappear even if it is selected.
          if (next?.querySelector("[data-replace]")) main.replaceWith(next);
          else if (next) renewNode(main, next);
          if (links) renewNode(document.querySelector("header nav"), links);
          document.title = fresh.title;
          prepare();
        }
        tellTime();
      }
    } catch {
      tell("The console is not responding; this page is stale.");
    }
  }
  setTimeout(renew, pause);
}
prepare();
tellTime();
setTimeout(renew, pause);
"""
