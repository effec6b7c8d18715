// Draws charts as SVG, at the pixel size of their containers.

import { h } from "./dom.js";

/** The room for the axes' labels, in pixels. */
const MARGIN = { left: 38, right: 6, top: 8, bottom: 20 };

/** Returns about four round values that span `low` to `high`. */
export function roundTicks(low, high) {
  const rough = (high - low) / 4;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * [1, 2, 5, 10].find((factor) => factor * power >= rough * 0.999);
  const [first, last] = [Math.floor(low / step + 1e-9), Math.ceil(high / step - 1e-9)];
  return Array.from({ length: last - first + 1 }, (_, index) => (first + index) * step);
}

/** Returns the fraction of the x axis that lies `offset` pixels into a line chart. */
export const fractionAt = (box, offset) => (offset - MARGIN.left) / (box.clientWidth - MARGIN.left - MARGIN.right);

/** Draws `points` as `[x, y]`, with x from 0 to 1. A point without a y leaves a gap. `mark` is highlighted. */
export function lineChart(box, { points, xTicks, yTicks, format, colour, mark, hasGuide, label }) {
  const [width, height] = [box.clientWidth, box.clientHeight];
  const [low, high, floor] = [yTicks[0], yTicks.at(-1), height - MARGIN.bottom];
  const x = (value) => (MARGIN.left + value * (width - MARGIN.left - MARGIN.right)).toFixed(1);
  const y = (value) => (floor - ((value - low) / (high - low)) * (floor - MARGIN.top)).toFixed(1);
  const runs = [[]];
  for (const point of points) {
    if (point[1] == null) runs.push([]);
    else runs.at(-1).push(point);
  }
  const trace = (run) => `M${run.map(([px, py]) => `${x(px)} ${y(py)}`).join("L")}h0`;
  const path = (draw) => ({ d: runs.filter((run) => run.length).map(draw).join("") });
  const anchor = (at) => (at > 0.97 ? "end" : at < 0.03 ? "start" : "middle");
  return h(`svg.${colour}`, { width, height, role: "img", "aria-label": label },
    h("g", null, yTicks.map((tick) => [
      h("line.grid", { x1: x(0), x2: x(1), y1: y(tick), y2: y(tick) }),
      h("text", { x: MARGIN.left - 7, y: y(tick), dy: 4, "text-anchor": "end" }, format(tick)),
    ])),
    h("g", null, xTicks.map(([at, text]) => h("text", { x: x(at), y: height - 3, "text-anchor": anchor(at) }, text))),
    h("path.area", path((run) => `${trace(run)}V${floor}H${x(run[0][0])}Z`)),
    h("path.trace", path(trace)),
    mark && hasGuide && h("line.guide", { x1: x(mark[0]), x2: x(mark[0]), y1: MARGIN.top, y2: floor }),
    mark?.[1] != null && h("circle.dot", { cx: x(mark[0]), cy: y(mark[1]), r: 4.5 }));
}

const BARS_HEIGHT = 50;

/** Draws one bar per bucket. `describe` returns a bucket's tooltip. */
export function histogram(width, counts, { colour, describe, label }) {
  const [pitch, most] = [width / counts.length, Math.max(1, ...counts)];
  const bars = counts.map((count, index) => {
    // A rare bucket stays visible, because the slow tail is what an operator looks for.
    const height = count ? Math.max(2, (count / most) * BARS_HEIGHT) : 0;
    const box = { x: index * pitch + 1, y: BARS_HEIGHT - height, width: Math.max(1, pitch - 2), height, rx: 1.5 };
    return h("rect.bar", box, h("title", null, describe(index)));
  });
  return h(`svg.${colour}`, { width, height: BARS_HEIGHT + 1, role: "img", "aria-label": label },
    h("line.grid", { x1: 0, x2: width, y1: BARS_HEIGHT + 0.5, y2: BARS_HEIGHT + 0.5 }), bars);
}

/** Labels the edges between buckets. `labels` holds `[fraction of the width, text]`. */
export function axis(width, labels) {
  return h("svg", { width, height: 18, "aria-hidden": "true" },
    labels.map(([at, text]) => h("text", { x: at * width, y: 15, "text-anchor": "middle" }, text)));
}
