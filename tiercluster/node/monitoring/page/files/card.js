// The card that shows a state of the timeline, with its evidence, below the pointer or a touch.

import { h } from "./dom.js";
import { eventItem, moment, stateWord } from "./events.js";
import { duration } from "./history.js";

const MARGIN = 8;
const MOST = 4; // events of one state

export class Card {
  constructor(element) {
    this.element = element;
    document.addEventListener("keydown", (event) => event.key === "Escape" && this.close());
    document.addEventListener(
      "click",
      (event) => event.target.closest(".track, #card") || this.close(),
    );
  }

  /** `find` returns the span at a share (0 to 1) of the track's width. */
  watch(track, find) {
    const open = (event) => {
      const box = track.getBoundingClientRect();
      const span = find((event.clientX - box.left) / box.width);
      if (span?.state) this.open(span, event.clientX, box.bottom);
      else this.close();
    };
    track.addEventListener("pointermove", open);
    track.addEventListener("click", open);
    track.addEventListener(
      "pointerleave",
      (event) => event.pointerType === "mouse" && this.close(),
    );
  }

  open(span, x, bottom) {
    const title = h(
      "p",
      {},
      stateWord(span.state),
      ` for ${duration(span.to - span.from)}, since ${moment(span.from)}`,
    );
    this.element.replaceChildren(
      title,
      h("ol", { class: "events" }, ...span.causes.slice(-MOST).map(eventItem)),
    );
    this.element.hidden = false;
    const width = this.element.offsetWidth;
    const left = Math.min(x - width / 2, document.body.clientWidth - width - MARGIN);
    this.element.style.left = `${Math.max(MARGIN, left)}px`;
    this.element.style.top = `${bottom + scrollY + MARGIN}px`;
  }

  close() {
    this.element.hidden = true;
  }
}
