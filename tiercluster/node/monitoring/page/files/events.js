// Committed changes as list items, and times as this browser's clock shows them.

import { h } from "./dom.js";
import { fact } from "./history.js";

export const clock = (time) => new Date(time * 1000).toLocaleTimeString("en-GB");
export const day = (time) =>
  new Date(time * 1000).toLocaleDateString("en-GB", { day: "numeric", month: "short" });
export const moment = (time) =>
  day(time) === day(Date.now() / 1000) ? clock(time) : `${day(time)} ${clock(time)}`;

export function stateWord(state) {
  const word = state === "LEFT" ? "not a member" : state.toLowerCase();
  return h("b", { class: state.toLowerCase() }, word);
}

export function eventItem(event) {
  const evidence = Object.entries(event.evidence)
    .map(fact)
    .map(([label, value]) => h("span", {}, `${label} `, h("b", {}, value)));
  return h(
    "li",
    {},
    h("time", { title: `map version ${event.version}` }, moment(event.time)),
    h("span", { class: "ref" }, event.ref),
    h("span", { class: "change" }, stateWord(event.from), " → ", stateWord(event.to)),
    h(
      "div",
      { class: "text" },
      event.reason,
      h("span", { class: "by" }, `${event.reason && ", "}by ${event.by}`),
      evidence.length ? h("div", { class: "evidence" }, ...evidence) : null,
    ),
  );
}
