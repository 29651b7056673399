// Live updates. The script fetches the current page again, and patches the elements that have `data-live`.
// A page can name another address to fetch in `data-source`.
// Forms are outside of those elements, and an element is left alone while the user selects text or has the focus in it.
"use strict";

const INTERVAL_MS = 3000;
const TIMEOUT_MS = 30000;
const indicator = document.getElementById("live");
const source = document.querySelector("[data-source]")?.dataset.source ?? location.href;
const cutOff = document.getElementById("cut-off");

function show(state, text) {
  indicator.dataset.state = state;
  indicator.textContent = text;
}

function showLive(isPaused) {
  if (cutOff.hasChildNodes()) show("stale", "Cut off: may be out of date");
  else show(isPaused ? "paused" : "live", isPaused ? "Paused while you select" : "Live");
}

function isInUse(region) {
  const selection = getSelection();
  const isSelected = !selection.isCollapsed && selection.getRangeAt(0).intersectsNode(region);
  return isSelected || region.querySelector(":focus-visible, a:active") !== null;
}

// Changes only the nodes that differ, which keeps scroll positions and tooltips.
function patch(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeType !== Node.ELEMENT_NODE || old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
  const [oldChildren, freshChildren] = [[...old.childNodes], [...fresh.childNodes]];
  oldChildren.forEach((child, index) => (freshChildren[index] ? patch(child, freshChildren[index]) : child.remove()));
  old.append(...freshChildren.slice(oldChildren.length));
}

async function update() {
  const response = await fetch(source, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.status === 401) return show("stale", "Signed out: reload the page");
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  patch(cutOff, page.getElementById("cut-off") ?? cutOff);
  let isPaused = false;
  for (const region of document.querySelectorAll("[data-live]")) {
    const fresh = page.getElementById(region.id);
    if (!fresh) return show("stale", `Not updating: ${page.querySelector("main > :not(#cut-off) .notice strong")?.textContent ?? "reload the page"}`);
    if (isInUse(region)) isPaused = true;
    else patch(region, fresh);
  }
  showLive(isPaused);
}

async function run() {
  showLive(false);
  for (let pauseMs = INTERVAL_MS; ; ) {
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
    const start = performance.now();
    if (!document.hidden) await update().catch(() => show("stale", "Not updating: no connection"));
    // A page that is expensive for the cluster is fetched less often.
    pauseMs = Math.max(INTERVAL_MS, 2 * (performance.now() - start));
  }
}

if (document.querySelector("[data-live]")) run();

// The button that copies a payload. Browsers have `navigator.clipboard` only over TLS and on localhost.
const copy = document.getElementById("copy");
if (copy) {
  copy.hidden = false;
  copy.addEventListener("click", async () => {
    const payload = document.getElementById("payload");
    const isCopied = await navigator.clipboard?.writeText(payload.textContent).then(() => true, () => false);
    if (!isCopied) getSelection().selectAllChildren(payload);
    copy.textContent = isCopied || document.execCommand("copy") ? "Copied" : "Selected";
  });
}
