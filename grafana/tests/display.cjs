// Computes what a panel shows for series of the form { name, times, values }. Tests and pictures pass their own copy of @grafana/data.
module.exports = (grafana) => {
  const theme = grafana.createTheme({ colors: { mode: "dark" } });

  // JSON has no negative infinity. Grafana replaces null by it when it loads a dashboard.
  function fromLowest(config) {
    const steps = config.thresholds.steps.map((step) => ({ ...step, value: step.value ?? -Infinity }));
    return { ...config, thresholds: { ...config.thresholds, steps } };
  }

  function frame({ defaults, overrides }, { name, times, values }, seriesIndex) {
    const config = { ...fromLowest(structuredClone(defaults)), displayNameFromDS: name };
    const data = grafana.toDataFrame({
      fields: [{ name: "Time", type: "time", values: times }, { name: "Value", type: "number", values, config }],
    });
    const field = data.fields[1];
    field.state = { seriesIndex };
    for (const { matcher, properties } of overrides) {
      if (!grafana.getFieldMatcher(matcher)(field, data, [data])) continue;
      for (const { id, value } of properties) {
        const target = id.startsWith("custom.") ? field.config.custom : field.config;
        target[id.replace("custom.", "")] = value;
      }
    }
    field.display = grafana.getDisplayProcessor({ field, theme });
    return data;
  }

  const frames = (panel, series) => series.map((one, index) => frame(panel.fieldConfig, one, index));

  // Returns the values of a panel of the type "stat".
  const tiles = (panel, series) =>
    grafana.getFieldDisplayValues({
      data: frames(panel, series),
      fieldConfig: { defaults: fromLowest(panel.fieldConfig.defaults), overrides: [] },
      reduceOptions: panel.options.reduceOptions,
      replaceVariables: (text) => text,
      theme,
    });

  return { theme, fromLowest, frames, tiles };
};
