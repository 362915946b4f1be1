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

/** Sets the children only if their text differs, so that a selection in them survives. */
export function putAll(element, children) {
  const fresh = h("div", {}, ...children);
  if (element.textContent !== fresh.textContent) element.replaceChildren(...fresh.childNodes);
}
