"""What Grafana needs to show a query: the JSON of panels and dashboards.

Written for schema version 36, which Grafana 9 reads as it is and later ones migrate by themselves. Only fields that
exist in every version from 9.5 on are written.
"""

from collections.abc import Iterator, Sequence
from typing import Any

Json = dict[str, Any]
# From which value on each colour applies, ascending. The first has no lower end.
Steps = Sequence[tuple[float | None, str]]

DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
# Where the package installs them. Browsers follow no link from a web page to a file, so panels name the path in their description.
RUNBOOKS = "/usr/share/konsul/runbooks"
# The grid of Grafana has 24 columns.
WIDTH = 24
GREY = "#6e7079"
# Without this mapping, a panel without data has the colour of its lowest step, which is often green.
UNKNOWN = {"type": "special", "options": {"match": "null+nan", "result": {"text": "unknown", "color": GREY}}}
# A series that is always zero stays in the result, because the graph would otherwise say "No data".
NO_LEGEND_FOR_ZEROS = {
    "matcher": {"id": "byValue", "options": {"reducer": "allIsZero", "op": "gte", "value": 0}},
    "properties": [{"id": "custom.hideFrom", "value": {"legend": True, "tooltip": True, "viz": False}}],
}


def query(expr: str, legend: str = "{{node}}", *, instant: bool = False, table: bool = False) -> Json:
    """One PromQL query of a panel."""
    return {
        "datasource": DATASOURCE,
        "expr": expr,
        "legendFormat": legend,
        "instant": instant,
        "range": not instant,
        "format": "table" if table else "time_series",
    }


def thresholds(steps: Steps) -> Json:
    return {"mode": "absolute", "steps": [{"value": value, "color": color} for value, color in steps]}


def _panel(
    kind: str,
    title: str,
    description: str,
    queries: Sequence[Json],
    *,
    width: int,
    height: int,
    options: Json,
    defaults: Json,
    custom: Json | None = None,
    overrides: Sequence[Json] = (),
    runbook: str | None = None,
    **rest: Any,
) -> Json:
    fields = {"mappings": [], "thresholds": thresholds([(None, "green")]), "color": {"mode": "palette-classic"}}
    fields |= {key: value for key, value in defaults.items() if value is not None}
    if custom is not None:
        fields["custom"] = custom
    targets = [{"refId": chr(ord("A") + at), **target} for at, target in enumerate(queries)]
    return {
        "type": kind,
        "title": title,
        "description": f"{description} Runbook: {RUNBOOKS}/{runbook}.md" if runbook else description,
        "datasource": DATASOURCE,
        "gridPos": {"x": 0, "y": 0, "w": width, "h": height},
        "targets": targets,
        "fieldConfig": {"defaults": fields, "overrides": list(overrides)},
        "options": options,
        **rest,
    }


def _reduced() -> Json:
    return {"calcs": ["lastNotNull"], "fields": "", "values": False}


def _link(kind: str, title: str, **rest: Any) -> Json:
    """A link in all its fields; which of them count depends on its kind."""
    link = {
        "type": kind,
        "title": title,
        "icon": "external link",
        "tooltip": "",
        "url": "",
        "tags": [],
        "asDropdown": False,
        "targetBlank": False,
        "includeVars": False,
        "keepTime": False,
    }
    return link | rest


def stat(
    title: str,
    description: str,
    expr: str,
    legend: str = "",
    *,
    unit: str = "short",
    steps: Steps | None = None,
    mappings: Sequence[Json] = (),
    width: int = 4,
    height: int = 4,
    runbook: str | None = None,
    text: str = "auto",
) -> Json:
    """The present value of each series. With `steps` or `mappings` it is a state, and has a colour."""
    options = {
        "reduceOptions": _reduced(),
        # Names are too long to stand side by side.
        "orientation": "auto" if text == "auto" else "horizontal",
        "textMode": text,
        "colorMode": "background" if steps or mappings else "none",
        "graphMode": "none",
        "justifyMode": "auto",
    }
    defaults = {
        "unit": unit,
        "thresholds": thresholds(steps or [(None, GREY)]),
        "color": {"mode": "thresholds"},
        "mappings": [*mappings, UNKNOWN],
    }
    return _panel(
        "stat",
        title,
        description,
        [query(expr, legend, instant=True)],
        width=width,
        height=height,
        options=options,
        defaults=defaults,
        runbook=runbook,
    )


def graph(
    title: str,
    description: str,
    queries: Json | Sequence[Json],
    *,
    unit: str = "short",
    steps: Steps | None = None,
    width: int = 12,
    low: float | None = 0,
    high: float | None = None,
    stack: bool = False,
    runbook: str | None = None,
    colours: Sequence[tuple[str, str]] = (),
) -> Json:
    """Lines over time; `steps` are drawn as lines where they matter. `colours`: [(name of a series, colour)]."""
    custom: Json = {
        "drawStyle": "line",
        "lineInterpolation": "linear",
        # In a stacked graph, a series of zeros would draw its line on top of the series below, in another colour.
        "lineWidth": 0 if stack else 1,
        "fillOpacity": 60 if stack else 8,
        "showPoints": "never",
        "spanNulls": False,
        "stacking": {"mode": "normal" if stack else "none", "group": "A"},
        "thresholdsStyle": {"mode": "line" if steps else "off"},
    }
    if high is None:
        # Otherwise the axis of a series of zeros ends at 100, which may be 10,000 %.
        custom["axisSoftMax"] = {"percentunit": 0.01, "s": 0.001}.get(unit, 1)
    options = {
        "legend": {"displayMode": "list", "placement": "bottom", "showLegend": True, "calcs": []},
        "tooltip": {"mode": "multi", "sort": "desc"},
    }
    defaults = {"unit": unit, "min": low, "max": high, "thresholds": thresholds(steps) if steps else None}
    queries = [queries] if isinstance(queries, dict) else queries
    fixed = [
        {"matcher": {"id": "byName", "options": name}, "properties": [{"id": "color", "value": {"mode": "fixed", "fixedColor": colour}}]}
        for name, colour in colours
    ]
    return _panel(
        "timeseries",
        title,
        description,
        queries,
        width=width,
        height=8,
        options=options,
        defaults=defaults,
        custom=custom,
        overrides=[NO_LEGEND_FOR_ZEROS, *fixed],
        runbook=runbook,
    )


def table(
    title: str,
    description: str,
    columns: Sequence[tuple[str, str, str]],
    *,
    by: str = "node",
    height: int = 7,
    runbook: str | None = None,
) -> Json:
    """One row for each `by`; `columns`: [(name, unit, query)], each a column of its own."""
    queries = [query(expr, "", instant=True, table=True) for _, _, expr in columns]
    letters = [chr(ord("A") + at) for at in range(len(columns))]
    renamed = {f"Value #{letter}": name for letter, (name, _, _) in zip(letters, columns)}
    hidden = {name: True for name in ("Time", "cluster", "cluster_id", "job", "instance", "__name__")}
    overrides = [{"matcher": {"id": "byName", "options": name}, "properties": [{"id": "unit", "value": unit}]} for name, unit, _ in columns]
    transformations = [
        {"id": "merge", "options": {}},
        {"id": "organize", "options": {"excludeByName": hidden, "indexByName": {by: 0}, "renameByName": renamed}},
    ]
    options = {
        "frameIndex": 0,
        "showHeader": True,
        "cellHeight": "sm",
    }
    custom = {"align": "auto", "cellOptions": {"type": "auto"}, "inspect": False, "minWidth": 80}
    return _panel(
        "table",
        title,
        description,
        queries,
        width=WIDTH,
        height=height,
        options=options,
        defaults={},
        custom=custom,
        overrides=overrides,
        transformations=transformations,
        runbook=runbook,
    )


def row(title: str, *, collapsed: bool = False) -> Json:
    """A heading. A collapsed one hides the panels up to the next heading, for those that a small cluster rarely needs."""
    return {"type": "row", "title": title, "collapsed": collapsed, "gridPos": {"x": 0, "y": 0, "w": WIDTH, "h": 1}, "panels": []}


def values(pairs: dict[str, tuple[str, str]]) -> list[Json]:
    """{value: (text, colour)} as a mapping of a field."""
    options = {value: {"text": text, "color": color, "index": at} for at, (value, (text, color)) in enumerate(pairs.items())}
    return [{"type": "value", "options": options}]


def _placed(panels: Sequence[Json]) -> Iterator[Json]:
    """Grafana keeps the panels of a collapsed row inside of it, at the places that they get when it opens."""
    x = y = height = 0
    collapsed: Json | None = None
    for number, unnumbered in enumerate(panels, start=1):
        panel = {"id": number, **unnumbered}
        place = panel["gridPos"]
        if panel["type"] == "row" and collapsed:
            x, y, height, collapsed = WIDTH, collapsed["gridPos"]["y"], 1, None
        if x + place["w"] > WIDTH:
            x, y, height = 0, y + height, 0
        place["x"], place["y"] = x, y
        x, height = x + place["w"], max(height, place["h"])
        if collapsed:
            collapsed["panels"].append(panel)
            continue
        if panel.get("collapsed"):
            collapsed = panel
        yield panel


def _variable(name: str, label: str, expr: str, *, multi: bool) -> Json:
    everything = {"text": "All", "value": "$__all"}
    first = {"text": "", "value": ""}
    return {
        "type": "query",
        "name": name,
        "label": label,
        "datasource": DATASOURCE,
        "definition": expr,
        "query": {"query": expr, "refId": f"{name}-query"},
        "refresh": 2,
        "sort": 1,
        "hide": 0,
        "multi": multi,
        "includeAll": multi,
        "current": {"selected": False, **(everything if multi else first)},
        "options": [],
        "skipUrlSync": False,
    }


def dashboard(page: Json) -> Json:
    """The whole page: variables, links to its sisters, marks at changes of leader."""
    source = {
        "type": "datasource",
        "name": "datasource",
        "label": "Data source",
        "query": "prometheus",
        "refresh": 1,
        "hide": 0,
        "multi": False,
        "includeAll": False,
        "current": {"selected": False, "text": "", "value": ""},
        "options": [],
        "skipUrlSync": False,
    }
    marks = {
        "name": "Leader change",
        "datasource": DATASOURCE,
        "enable": True,
        "hide": False,
        "iconColor": "orange",
        "expr": 'sum by (cluster) (changes(konsul_raft_term{cluster="$cluster", cluster_id="$cluster_id"}[$__rate_interval])) > 0',
        "titleFormat": "Leader change",
    }
    return {
        "uid": page["slug"],
        "title": page["title"],
        "description": page["description"],
        "tags": ["konsul"],
        "schemaVersion": 36,
        "version": 1,
        "editable": True,
        "graphTooltip": 1,
        "refresh": "10s",
        "timezone": "browser",
        "time": {"from": "now-1h", "to": "now"},
        "timepicker": {},
        "weekStart": "",
        "fiscalYearStartMonth": 0,
        "annotations": {"list": [marks]},
        "links": [_link("dashboards", "Konsul", tags=["konsul"], includeVars=True, keepTime=True)],
        "templating": {
            "list": [
                source,
                _variable("cluster", "Cluster", "label_values(konsul_build_info, cluster)", multi=False),
                _variable("cluster_id", "Cluster id", 'label_values(konsul_build_info{cluster="$cluster"}, cluster_id)', multi=False),
                _variable(
                    "node", "Node", 'label_values(konsul_build_info{cluster="$cluster", cluster_id="$cluster_id"}, node)', multi=True
                ),
            ]
        },
        "panels": list(_placed(page["panels"])),
    }
