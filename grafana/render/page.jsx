// A page of a dashboard, drawn by Grafana's own components: what a stat, a graph and a table look like is theirs. Where panels
// stand, and what frames them, is ours.
import { createRoot } from 'react-dom/client';

// Required, not imported: as modules they take other packages for what those are not.
const { FieldType, createTheme, getDisplayProcessor, getDisplayValueAlignmentFactors } = require('@grafana/data');
const { BigValue, GlobalStyles, Table, ThemeContext, TimeSeries, VizRepeater } = require('@grafana/ui');

const WIDTH = 1500;
const COLUMN = WIDTH / 24;
const ROW = 38;
const GAP = 8;
const HEAD = 30;

const theme = createTheme({ colors: { mode: 'dark' } });

const { fromLowest, frames, tiles } = require('../tests/display.cjs')(require('@grafana/data'));

function Graph({ panel, series, range, width, height }) {
  const shown = { from: range[0], to: range[1], raw: { from: range[0], to: range[1] } };
  const timeRange = { ...shown, from: { valueOf: () => range[0] }, to: { valueOf: () => range[1] } };
  const { legend } = panel.options;
  return <TimeSeries frames={frames(panel, series)} timeRange={timeRange} timeZone="utc" width={width} height={height} legend={legend} />;
}

function Stat({ panel, series, width, height }) {
  const { colorMode, graphMode, justifyMode, textMode, orientation } = panel.options;
  const tile = ({ value, ...layout }) => (
    <BigValue {...layout} {...{ colorMode, graphMode, justifyMode, theme }} value={value.display} textMode={textMode === 'auto' ? 'value' : textMode} />
  );
  return (
    <VizRepeater getValues={() => tiles(panel, series)} getAlignmentFactors={getDisplayValueAlignmentFactors} renderValue={tile}
      {...{ width, height, orientation }} source={series} itemSpacing={3} autoGrid />
  );
}

function Rows({ panel, columns, width, height }) {
  const unit = (name) => panel.fieldConfig.overrides.find((o) => o.matcher.options === name)?.properties[0].value;
  const fields = columns.map(({ name, values }) => {
    const type = typeof values[0] === 'number' ? FieldType.number : FieldType.string;
    const field = { name, type, values, config: { ...fromLowest(panel.fieldConfig.defaults), unit: unit(name), custom: panel.fieldConfig.defaults.custom } };
    return { ...field, display: getDisplayProcessor({ field, theme }) };
  });
  return <Table data={{ fields, length: columns[0].values.length }} width={width} height={height} />;
}

const KINDS = { timeseries: Graph, stat: Stat, table: Rows };

function Panel(drawn) {
  const { x, y, w, h } = drawn.panel.gridPos;
  const box = { position: 'absolute', left: x * COLUMN, top: y * ROW, width: w * COLUMN - GAP, height: h * ROW - GAP };
  if (drawn.panel.type === 'row') {
    return <h4 style={{ ...box, paddingTop: 6 }}>{drawn.panel.title}</h4>;
  }
  const Kind = KINDS[drawn.panel.type];
  const frame = { background: theme.colors.background.primary, border: `1px solid ${theme.colors.border.weak}` };
  return (
    <section style={{ ...box, ...frame }}>
      <h6 style={{ padding: '6px 8px 0', height: HEAD, margin: 0 }}>{drawn.panel.title}</h6>
      <div style={{ padding: '0 6px' }}>
        <Kind {...drawn} width={box.width - 14} height={box.height - HEAD - 8} />
      </div>
    </section>
  );
}

const { panels, range } = window.page;
const bottom = Math.max(...panels.map(({ panel }) => panel.gridPos.y + panel.gridPos.h));
createRoot(document.getElementById('root')).render(
  <ThemeContext.Provider value={theme}>
    <GlobalStyles />
    <main style={{ position: 'relative', width: WIDTH, height: bottom * ROW, background: theme.colors.background.canvas }}>
      {panels.map((drawn) => <Panel key={drawn.panel.id} range={range} {...drawn} />)}
    </main>
  </ThemeContext.Provider>
);
