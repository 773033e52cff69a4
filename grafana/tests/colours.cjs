// Computes colours and legends with Grafana's library (@grafana/data).
//
// usage: node colours.cjs FILE...   checks these dashboards; exits with 1 and one line per fault if there is one
//        node colours.cjs --serve   reads lines of [{ panel, series }], and prints for each the values that are not green
const assert = require("node:assert");
const { readFileSync } = require("node:fs");
const { createInterface } = require("node:readline");
const grafana = require("@grafana/data");
const { theme, frames, tiles } = require("./display.cjs")(grafana);

const GREENS = ["green", "dark-green"].map((name) => theme.visualization.getColorByName(name));
const seriesOf = (...values) => [{ name: "n1", times: values.map((_, at) => at), values }];

function notGreen({ panel, series }) {
  const shown = tiles(panel, series).filter(({ display }) => !GREENS.includes(display.color));
  return shown.map(({ display }) => {
    const value = grafana.formattedValueToString(display);
    const texts = { auto: value, name: display.title, value_and_name: `${display.title} ${value}` };
    return `${panel.title}: ${texts[panel.options.textMode]}`;
  });
}

function* faults(panel) {
  if (panel.type === "timeseries") {
    const isHidden = (...values) => frames(panel, seriesOf(...values))[0].fields[1].config.custom.hideFrom?.legend;
    if (!isHidden(0, null, 0)) yield "the legend has a series that is always zero";
    if (isHidden(0, 1, 0)) yield "the legend lacks a series with a value";
  } else if (panel.type === "stat") {
    const { thresholds, mappings } = panel.fieldConfig.defaults;
    const isState = thresholds.steps.length > 1 || mappings.some(({ type }) => type === "value");
    if (isState !== (panel.options.colorMode === "background")) yield "states, and only states, have a coloured background";
    if (!isState) return;
    const isGreen = (series) => notGreen({ panel, series }).length === 0;
    if (new Set([0, 1, 2, 1e9].map((value) => isGreen(seriesOf(value)))).size < 2) yield "always green, or never";
    if (isGreen([]) || isGreen(seriesOf(NaN))) yield "green without data";
  } else if (!["row", "table"].includes(panel.type)) {
    yield `the colours of the type ${panel.type} cannot be computed`;
  }
}

function check(files) {
  const panels = files.flatMap((file) => JSON.parse(readFileSync(file, "utf8")).panels).flatMap((panel) => panel.panels ?? panel);
  // The check has to notice a planted fault.
  const planted = structuredClone(panels.find((panel) => panel.options?.colorMode === "background"));
  planted.fieldConfig.defaults.mappings = [];
  planted.fieldConfig.defaults.thresholds.steps = [null, 1].map((value) => ({ value, color: "green" }));
  assert.deepEqual([...faults(planted)], ["always green, or never", "green without data"]);
  const found = panels.flatMap((panel) => [...faults(panel)].map((fault) => `panel "${panel.title}": ${fault}`));
  console.log([...found, `colours and legends of ${panels.length} panels: ${found.length} faults`].join("\n"));
  process.exitCode = found.length === 0 ? 0 : 1;
}

if (process.argv[2] === "--serve") {
  createInterface({ input: process.stdin }).on("line", (line) => console.log(JSON.stringify(JSON.parse(line).flatMap(notGreen))));
} else {
  check(process.argv.slice(2));
}
