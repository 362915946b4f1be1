// The card that shows a state of the timeline, with its evidence, beside the pointer or a touch.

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
      if (span?.state) this.open(span, event.clientX, box);
      else this.close();
    };
    track.addEventListener("pointermove", open);
    track.addEventListener("click", open);
    track.addEventListener(
      "pointerleave",
      (event) => event.pointerType === "mouse" && this.close(),
    );
  }

  open(span, x, track) {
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

    const height = this.element.offsetHeight;
    const fitsBelow = track.bottom + height + 2 * MARGIN <= innerHeight;
    const top = fitsBelow ? track.bottom + MARGIN : Math.max(MARGIN, track.top - height - MARGIN);
    this.element.style.top = `${top + scrollY}px`;
  }

  close() {
    this.element.hidden = true;
  }
}
