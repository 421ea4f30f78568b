// Reloads the page every few seconds. Without this script or a connection, the page keeps its last content and timestamp.
"use strict";
// Logs are resent in full, so reload them less often.
const EVERY_MS = location.pathname.endsWith("/log") ? 15000 : 2000, MORE_MS = 15000;

async function load(address) {
  const answer = await fetch(address);
  if (!answer.ok) throw new Error(answer.statusText);
  return new DOMParser().parseFromString(await answer.text(), "text/html");
}

// Replaces an element's children, preserving the keyboard focus.
function replace(place, by) {
  const focused = place.contains(document.activeElement) && document.activeElement.getAttribute("href");
  place.replaceChildren(...by.childNodes);
  if (focused) place.querySelector(`[href="${CSS.escape(focused)}"]`)?.focus({ preventScroll: true });
}

async function refresh() {
  const isRead = !getSelection().isCollapsed;
  if (!document.hidden && !isRead) {
    try {
      const next = await load(location);
      replace(document.querySelector("main"), next.querySelector("main"));
      document.querySelector("time").replaceWith(next.querySelector("time"));
      if (more) more.dataset.live = next.querySelector("#more").dataset.live;
      document.body.classList.remove("stale");
    } catch {
      document.body.classList.add("stale");
    }
  }
  setTimeout(refresh, EVERY_MS);
}

async function showMore() {
  const isLast = more.dataset.live !== "true";
  try {
    if (!document.hidden || isLast) more.replaceChildren(...(await load(more.dataset.from)).querySelectorAll("figure"));
  } catch { /* Keep the fallback link. */ }
  if (!isLast) setTimeout(showMore, MORE_MS);
}

const more = document.querySelector("#more");
if (more) showMore();
setTimeout(refresh, EVERY_MS);
