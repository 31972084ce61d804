// Draws a node's request rate and latency over the last ten minutes, with uPlot.

import { element } from "./dom.js";
import { milliseconds, perSecond } from "./format.js";

const SPAN_SECONDS_MIN = 120;
const HEIGHT = 120;
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
const colour = (name) => () => getComputedStyle(document.body).getPropertyValue(name);
const clock = (seconds, timeStyle) => new Date(1000 * seconds).toLocaleTimeString("en-GB", { timeStyle });

function timeRange(times) {
  const now = Date.now() / 1000;
  return [Math.min(times[0] ?? now, now - SPAN_SECONDS_MIN), now];
}

/** A line chart. `lines` has a label, an activity field and a CSS colour variable per line. */
class Chart {
  constructor(title, unit, format, lines) {
    this.lines = lines;
    this.figure = element("figure", {}, element("figcaption", {}, title));
    const axis = { stroke: colour("--pale"), grid: { stroke: colour("--line"), width: 1 }, ticks: { show: false } };
    // Without a cursor, the legend shows the latest sample.
    const legend = (text) => (plot, value, series, index) => {
      const shown = index === null ? plot.data[series]?.at(-1) : value;
      return shown === null || shown === undefined ? "–" : text(shown);
    };
    this.plot = new uPlot({
      width: 300,
      height: HEIGHT,
      cursor: { y: false, drag: { x: false } },
      scales: {
        x: { range: ({ data }) => timeRange(data[0]) },
        y: { range: (_plot, _lowest, highest) => [0, 1.1 * Math.max(highest ?? 0, 1)] },
      },
      axes: [
        { ...axis, size: 24, space: 55, incrs: [60, 120, 300], values: (_, ticks) => ticks.map((tick) => clock(tick, "short")) },
        { ...axis, size: 58, space: 25, values: (_, ticks) => ticks.map((tick) => compact(tick) + unit) },
      ],
      series: [
        { label: "time", value: legend((seconds) => clock(seconds, "medium")) },
        ...lines.map(([label, , name]) =>
          ({ label, stroke: colour(name), width: 1.5, points: { size: 3 }, value: legend(format) })),
      ],
    }, [[], ...lines.map(() => [])], this.figure);
    new ResizeObserver(([{ contentRect }]) =>
      contentRect.width && this.plot.setSize({ width: contentRect.width, height: HEIGHT })).observe(this.figure);
  }

  show(activity) {
    const now = Date.now() / 1000;
    this.plot.setData([
      activity.map((one) => now - one.ended_seconds_ago),
      ...this.lines.map(([, field]) => activity.map((one) => one[field])),
    ]);
  }
}

/** Create a node's charts. Return their element and a function that shows the node's activity. */
export function nodeCharts() {
  const rate = new Chart("Requests per second", "/s", perSecond,
    [["served", "per_second", "--link"], ["rejected", "refused_per_second", "--critical"]]);
  const latency = new Chart("Latency", " ms", milliseconds,
    [["median", "median_ms", "--link"], ["p99", "slow_ms", "--warning"]]);
  return {
    element: element("div", {}, rate.figure, latency.figure),
    show(activity) {
      // At 0, the red line would cover the line of an idle node.
      rate.show(activity.map((one) => ({ ...one, refused_per_second: one.refused_per_second || null })));
      // An interval without requests has no latency, so it is a gap in the line.
      latency.show(activity.map((one) => (one.slow_ms ? one : { ...one, median_ms: null, slow_ms: null })));
    },
  };
}
