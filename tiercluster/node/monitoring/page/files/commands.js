// The commands that the page offers. Each names the page's cluster, since the reader's shell may
// point at another one.

import { h, put } from "./dom.js";
import { addressed, isLoopback } from "./history.js";

const target = { address: null, hasKeys: false };

/** Sets the cluster that all commands address. Without an address, none is offered. */
export function useCluster(address, hasKeys) {
  if (address === target.address && hasKeys === target.hasKeys) return;
  Object.assign(target, { address, hasKeys });
  document.querySelectorAll(".commands").forEach((list) => list.redraw());
}

/** An element that lists commands, given as pairs of a name and a command line. */
export function commandList(commands) {
  const list = h("div", { class: "commands" });
  list.redraw = () => {
    const { address } = target;
    const rows = commands.map(([name, line]) => command(name, addressed(line, address)));
    list.replaceChildren(...(address ? [...rows, h("p", { class: "muted" }, hints())] : []));
  };
  list.redraw();
  return list;
}

function hints() {
  return [
    isLoopback(target.address) && "Run these commands on the node's machine.",
    target.hasKeys && "Add --credentials DIR with the operator's credentials.",
  ]
    .filter(Boolean)
    .join(" ");
}

/** The parts of a text in which `backticks` mark code. Commands get this cluster's address. */
export function withCode(text) {
  return text
    .split("`")
    .map((part, i) => (i % 2 ? h("code", {}, addressed(part, target.address)) : part));
}

/** A command with a button that copies it. */
function command(name, text) {
  const code = h("code", {}, text);
  const button = h("button", { type: "button", "aria-label": `Copy: ${text}` }, "Copy");
  button.addEventListener("click", async () => {
    put(button, (await copy(code, text)) ? "Copied" : "Press ctrl-c");
    setTimeout(() => put(button, "Copy"), 2000);
  });
  return h("div", { class: "command" }, h("span", {}, name), code, button);
}

async function copy(code, text) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    // Browsers have no clipboard for pages without TLS, except from this machine.
    getSelection().selectAllChildren(code);
    return document.execCommand("copy");
  }
}
