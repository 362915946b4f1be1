// Keeps a part of the page up to date, and marks it as old whenever it may not be.

const TIMEOUT_MS = 4000;

export async function fetchJson(url) {
  const answer = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!answer.ok) throw new Error(`HTTP ${answer.status}`);
  return answer.json();
}

/**
 * Calls `refresh` every `eachMs` while the tab is visible, and at once when it becomes so.
 * `element` has the class "old" from a failure, or a pause, until the next success. A refresh that
 * returns false has shown figures that the node itself calls old.
 */
export function poll(element, refresh, { eachMs, hiddenEachMs = null, onFailure = () => {} }) {
  let timer = null; // null while a refresh is under way

  async function look() {
    timer = null;
    let isCurrent = false;
    if (!document.hidden || hiddenEachMs) {
      try {
        isCurrent = (await refresh()) !== false;
      } catch {
        onFailure();
      }
    }
    element.classList.toggle("old", !isCurrent);
    timer = setTimeout(look, document.hidden ? (hiddenEachMs ?? eachMs) : eachMs);
  }

  document.addEventListener("visibilitychange", () => {
    if (document.hidden) return;
    element.classList.add("old"); // Browsers delay or suspend the timers of a hidden tab.
    if (timer === null) return;
    clearTimeout(timer);
    look();
  });
  look();
}
