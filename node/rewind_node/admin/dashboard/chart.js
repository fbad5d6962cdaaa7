// The chart of events per second.

import {element, fact, fill, find} from "./elements.js";
import {atLeast, number} from "./formats.js";

const SPANS_MIN = [2, 10, 30, 60]; // the chart uses the shortest of these spans that covers the node's history
const PLOT = {width: 1000, height: 100};

// Returns the next round number from `value` up, with a round half.
function ceiling(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 3, 4, 6, 8, 10].find(factor => factor * unit >= value) * unit;
}

// Draws the rates, and returns the one under the pointer (0: at the left edge, 1: at the right), or else the newest.
export function drawChart({events_per_s: rates, step_s: step}, pointer, isWhole) {
  const minutes = SPANS_MIN.find(span => span * 60 >= rates.length * step), steps = minutes * 60 / step;
  const top = ceiling(Math.max(10, ...rates)), last = rates.length - 1;
  const x = index => PLOT.width * (1 - (last - index) / steps);
  const points = rates.map((rate, index) => `${x(index)} ${PLOT.height * (1 - rate / top)}`).join("L");
  const pointed = pointer == null ? -1 : last - Math.round((1 - pointer) * steps), isPointed = pointed in rates;
  const short = value => value.toLocaleString("en", {notation: "compact"});

  find("line").setAttribute("d", points && `M${points}`);
  find("area").setAttribute("d", points && `M${points}V${PLOT.height}H${x(0)}Z`);
  find("pointer").setAttribute("d", isPointed ? `M${x(pointed)} 0V${PLOT.height}` : "");
  fill(find("scale"), [top, top / 2, 0].map(value => element("span", "", short(value))));
  fill(find("times"), [`${minutes} min ago`, `${minutes / 2} min ago`, "now"].map(text => element("span", "", text)));

  const rate = rates[isPointed ? pointed : last];
  const time = new Date(Date.now() - (last - pointed) * step * 1000).toLocaleTimeString("en-GB");
  const figure = atLeast(number(rate >= 10 ? Math.round(rate) : rate), isWhole);
  return fact(isPointed ? `events/s at ${time}` : "events a second", figure);
}
