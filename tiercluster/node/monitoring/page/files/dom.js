// Makes and changes elements. Text is only ever set as text.

/** An element with attributes (null: left out) and children, which are elements or texts. */
export function h(tag, attributes = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null) made.setAttribute(name, value);
  }
  made.append(...children.filter((child) => child != null));
  return made;
}

/** Sets a text only if it differs, so that a selection in it survives. */
export function put(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** A command with a button that copies it. */
export function command(name, text) {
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
