#!/usr/bin/env python3
"""Tries dashboards and alerts on a real cluster that a real Prometheus scrapes.

Every query of every panel has to be understood and to answer with numbers; every metric of Raft that a node shows has
to be on a panel; the alert for a cluster without a leader has to fire when there is none, to stay silent over a mere
change of leader, and to end by itself. A second cluster has the same name, as clusters have that nobody named: each has its
own alerts, and none has one because of the other. A third cluster is the target of a link, whose alert has to follow its state.

The first screen of the overview has to be green on a healthy cluster. In each of six faults, the right panels have to change their
colour, as Grafana's library computes it, and the right alert has to be pending or to fire.
"""

import argparse
import contextlib
import ctypes
import json
import math
import os
import pathlib
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request

ROOT = pathlib.Path(__file__).resolve().parents[2]
PATIENCE_S = 90
RULES = ROOT / "grafana/alerts/konsul.rules.yml"
# The maximum number of series of one node.
SERIES_MAX = 1500
# The rows of Grafana's grid that a small screen shows.
FIRST_SCREEN_ROWS = 16
# Only root can give the nodes disks of their own, and stop one of their threads.
IS_ROOT = os.geteuid() == 0
PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 0x4206, 0x4207
WAIT_FOR_THREADS = 0x40000000


class Fault(Exception):
    """A result is not the expected one."""


def until(what, look, patience=PATIENCE_S):
    """Waits until `look` returns something; if it never does, raises its last error."""
    end, why = time.monotonic() + patience, None
    while time.monotonic() < end:
        try:
            found = look()
            if found:
                return found
        except (OSError, urllib.error.URLError, Fault) as fault:
            why = fault
        time.sleep(0.2)
    raise Fault(f"{what}: not within {patience} s" + (f" ({why})" if why else ""))


def get(url):
    with urllib.request.urlopen(url, timeout=10) as answer:
        return answer.read().decode()


class Cluster:
    """Nodes of scripts/env."""

    def __init__(self, scratch, binaries, base, name="cluster", nodes=3):
        self.dir, self.binaries, self.base, self.count = scratch / name, binaries, base, nodes

    def env(self, *command, first=()):
        line = [ROOT / "scripts/env", "--dir", self.dir, *first, *command]
        done = subprocess.run(line, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise Fault(f"scripts/env {' '.join(command)}: {done.stdout}{done.stderr}")
        return done.stdout

    def start(self, *options):
        self.env("start", first=("--bin", self.binaries, "--port-base", str(self.base), "--nodes", str(self.count), *options))
        self.nodes = {node["name"]: node for node in json.loads(self.env("json"))["nodes"]}
        self.id = json.loads(get(next(iter(self.nodes.values()))["http"] + "/v1/cluster/status"))["cluster_id"]
        return self

    def targets(self):
        return [node["http"].removeprefix("http://") for node in self.nodes.values()]

    def ctl(self, *command, server=None):
        servers = server or ",".join(f"unix://{node['admin_socket']}" for node in self.nodes.values())
        line = [self.dir / "bin/konsulctl", "--server", servers, *command]
        return subprocess.run(line, capture_output=True, text=True, check=False)

    def leader(self):
        told = re.search(r"^Node +(\S+)", self.ctl("cluster", "leader").stdout, re.MULTILINE)
        return told and told[1]

    def follower(self):
        return max(self.nodes.keys() - {until("a node leads", self.leader)})

    def must(self, *command, server=None):
        """Repeats a command of konsulctl until it succeeds, and returns its output."""

        def attempt():
            done = self.ctl(*command, server=server)
            if done.returncode != 0:
                raise Fault(done.stderr)
            return done

        return until(f"konsulctl {' '.join(command[:2])}", attempt).stdout

    def add_agent(self):
        """Returns the name of a new agent."""
        self.env("add")
        agent = json.loads(self.env("json"))["nodes"][-1]
        token = json.loads(self.must("--json", "cluster", "generate-token", "--role", "agent"))["token"]
        self.must("cluster", "join", token, server=f"unix://{agent['admin_socket']}")
        self.must("nodes", agent["name"])
        return agent["name"]

    def link_to(self, other, datacenter):
        """Gives a cluster of one node this name, and links to it."""
        # The last section of the file is [http].
        with open(other.nodes["n1"]["config"], "a") as config:
            config.write(f'datacenter = "{datacenter}"\n')
        other.env("stop")
        other.env("start")
        token = json.loads(other.must("--json", "cluster", "generate-token", "--role", "datacenter"))["token"]
        self.must("cluster", "link", token)
        self.must("services", "--datacenter", datacenter)

    def pid(self, name):
        return json.loads(self.env("json"))["nodes"][int(name[1]) - 1]["pid"]

    def kill(self, name):
        os.kill(self.pid(name), signal.SIGKILL)


class Prometheus:
    """The real one, asked over HTTP."""

    def __init__(self, scratch, port, targets):
        self.url = f"http://127.0.0.1:{port}"
        config = scratch / "prometheus.yml"
        # JSON is YAML.
        config.write_text(
            json.dumps(
                {
                    "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
                    "rule_files": [str(RULES)],
                    "scrape_configs": [{"job_name": "konsul", "static_configs": [{"targets": targets}]}],
                }
            )
        )
        self.log = (scratch / "prometheus.log").open("w")
        line = [
            "prometheus",
            f"--config.file={config}",
            f"--storage.tsdb.path={scratch / 'tsdb'}",
            f"--web.listen-address=127.0.0.1:{port}",
        ]
        self.process = subprocess.Popen(line, stdout=self.log, stderr=self.log)
        until("Prometheus is ready", lambda: get(f"{self.url}/-/ready"))

    def ask(self, path, **parameters):
        try:
            return json.loads(get(f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]
        except urllib.error.HTTPError as refused:
            raise Fault(refused.read().decode()) from refused

    def query(self, expr):
        return self.ask("query", query=expr)["result"]

    def alert(self, name, cluster):
        """inactive, pending or firing, for this cluster."""
        wanted = {"alertname": name, "cluster_id": cluster.id}
        states = {alert["state"] for alert in self.ask("alerts")["alerts"] if wanted.items() <= alert["labels"].items()}
        return "firing" if "firing" in states else "pending" if "pending" in states else "inactive"

    def end(self):
        self.process.terminate()
        self.process.wait()
        self.log.close()


def panels():
    """(page, panel, query) of every dashboard."""
    for path in sorted((ROOT / "grafana/dashboards").glob("*.json")):
        for outer in json.loads(path.read_text())["panels"]:
            for panel in [outer, *outer.get("panels", [])]:
                for target in panel.get("targets", []):
                    yield path.stem, panel["title"], target["expr"]


def filled(expr, labels):
    """With the variables of the dashboard in place; `labels` are those of a series of the cluster."""
    variables = {"$cluster_id": labels["cluster_id"], "$cluster": labels["cluster"], "$node": ".+", "$__rate_interval": "20s"}
    for name, value in variables.items():
        expr = expr.replace(name, value)
    if re.search(r"\$\D", expr):
        raise Fault(f"a variable that is not known: {expr}")
    return expr


def named(legend, labels):
    """A legend with its labels in place."""
    return re.sub(r"{{(\w+)}}", lambda found: labels.get(found[1], ""), legend) or labels.get("node", "")


def present(prometheus, panel, labels):
    """The series of a panel at this time."""
    (target,) = panel["targets"]
    return [
        {"name": named(target["legendFormat"], series["metric"]), "times": [0], "values": [float(series["value"][1])]}
        for series in prometheus.query(filled(target["expr"], labels))
    ]


class Overview:
    """The panels with a colour on the first screen of the overview."""

    def __init__(self, prometheus, cluster, labels):
        self.prometheus, self.cluster, self.labels = prometheus, cluster, labels
        page = json.loads((ROOT / "grafana/dashboards/konsul-raft-overview.json").read_text())
        self.panels = [
            panel
            for panel in page["panels"]
            if panel.get("options", {}).get("colorMode") == "background"
            and panel["gridPos"]["y"] + panel["gridPos"]["h"] <= FIRST_SCREEN_ROWS
        ]
        line = ["node", ROOT / "grafana/tests/colours.cjs", "--serve"]
        self.process = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def not_green(self):
        """Returns "title: text" of each value that is not green."""
        data = [{"panel": panel, "series": present(self.prometheus, panel, self.labels)} for panel in self.panels]
        print(json.dumps(data), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def wait(self, what, is_expected):
        def look():
            shown = self.not_green()
            if not is_expected(shown):
                time.sleep(0.5)
                raise Fault(f"not green: {shown}")
            return "; ".join(shown) or "all green"

        print(f"{what}: {until(what, look)}")

    def wait_recovered(self):
        # Alerts about rates and trends outlast a fault.
        self.wait("recovered", lambda shown: all(text.startswith("Firing alerts: Konsul") for text in shown))

    def wait_fault(self, what, alert, *beginnings):
        until(f"{what}: {alert} is pending or fires", lambda: self.prometheus.alert(alert, self.cluster) != "inactive")
        self.wait(f"{what}, {alert}", lambda shown: all(any(text.startswith(one) for text in shown) for one in beginnings))

    def end(self):
        self.process.communicate()


@contextlib.contextmanager
def full_disk(directory):
    filler = directory / "filler"
    with filler.open("wb") as file:
        space = os.statvfs(directory)
        os.posix_fallocate(file.fileno(), 0, space.f_bavail * space.f_frsize - 2**20)
    yield
    filler.unlink()


@contextlib.contextmanager
def stopped_thread(pid, name):
    task = next(task for task in pathlib.Path(f"/proc/{pid}/task").iterdir() if thread_file(task, "comm") == name)

    def ptrace(request):
        if ctypes.CDLL(None, use_errno=True).ptrace(request, int(task.name), None, None) != 0:
            raise Fault(f"ptrace of the thread {name}: {os.strerror(ctypes.get_errno())}")

    ptrace(PTRACE_SEIZE)
    # A thread that works may hold a lock that the others need.
    until(f"the thread {name} sleeps", lambda: "(sleeping)" in thread_file(task, "status"))
    ptrace(PTRACE_INTERRUPT)
    os.waitpid(int(task.name), WAIT_FOR_THREADS)
    try:
        yield
    finally:
        ptrace(PTRACE_DETACH)


def thread_file(task, name):
    """Returns an empty text if the thread has ended."""
    try:
        return (task / name).read_text().strip()
    except FileNotFoundError, ProcessLookupError:
        return ""


def try_server_faults(cluster, overview):
    if not IS_ROOT:
        print("SKIPPED a server without progress, and a full disk: needs root")
        return
    name = cluster.follower()
    with stopped_thread(cluster.pid(name), "apply"):
        cluster.must("kv", "put", "grafana/news", "waits", server=cluster.nodes[until("a node leads", cluster.leader)]["http"])
        overview.wait_fault(
            "a server without progress", "KonsulNoProgress", f"Lag: {name}", "Failure tolerance: 0", "Problems: no_progress"
        )
        until("KonsulProblem is pending", lambda: overview.prometheus.query('ALERTS{runbook="replication-lag.md"}'))
    overview.wait_recovered()
    with full_disk(cluster.dir / name):
        overview.wait_fault("a full disk", "KonsulReadOnly", "Firing alerts: KonsulReadOnly", "Problems: disk_full")
    overview.wait_recovered()


def try_agent_and_backup(cluster, overview):
    cluster.kill(cluster.add_agent())
    overview.wait_fault("a dead agent", "KonsulAgentDown", "Problems: host_silent")
    # The destination is below a file.
    cluster.ctl("snapshot", "save", "--report", "--to", str(cluster.dir / "backup.kbs/directory"))
    overview.wait_fault("a failed backup", "KonsulBackupFailing", "Problems: backup_failed")


def try_link(cluster, linked, prometheus):
    alert = "KonsulLinkDown"
    until(f"{alert} is inactive", lambda: prometheus.alert(alert, cluster) == "inactive")
    linked.kill("n1")
    until(f"{alert} is pending", lambda: prometheus.alert(alert, cluster) != "inactive")
    cluster.must("cluster", "unlink", "dc2")
    until(f"{alert} ends", lambda: prometheus.alert(alert, cluster) == "inactive")
    print(f"the linked cluster is gone: {alert} is pending until the link is removed")


def has_numbers(result):
    return any(not math.isnan(float(series["value"][1])) for series in result)


def try_panels(prometheus, labels):
    count = 0
    for page, title, expr in panels():
        expr = filled(expr, labels)

        def look(expr=expr):
            return has_numbers(prometheus.query(expr)) or None

        until(f'{page}, panel "{title}": a number from {expr}', look)
        count += 1
    print(f"{count} queries of all panels: understood, and each has numbers")


def fail_service(cluster, name, nodes):
    """Registers an instance on each of these nodes, whose check fails."""
    for node in nodes:
        cluster.must("services", "register", "--name", name, "--ttl", "1h", server=cluster.nodes[node]["http"])


def try_failing_services(cluster, prometheus, labels):
    first = json.loads((ROOT / "grafana/dashboards/konsul-services.json").read_text())["panels"][0]

    def wait(expected):
        def shown():
            return {series["name"].strip(): series["values"][0] for series in present(prometheus, first, labels)}

        until(f'"{first["title"]}" shows {expected}', lambda: shown() == expected)

    wait({"none": 0})
    fail_service(cluster, "shop", ["n1", "n3"])
    wait({"shop on n1, n3": 2})
    cluster.must("services", "register", "--name", "shop", server=cluster.nodes["n2"]["http"])
    wait({"shop on n1, n3": 1})
    for node in cluster.nodes.values():
        cluster.must("services", "deregister", "shop", server=node["http"])
    wait({"none": 0})
    print("the first panel of the services names a failing one, with its hosts")


def try_coverage(cluster):
    """Every metric of Raft is on a panel; the names are those of a real scrape."""
    shown = " ".join(expr for _, _, expr in panels())
    for node in cluster.nodes.values():
        scrape = get(node["http"] + "/metrics")
        families = dict(re.findall(r"^# TYPE (konsul_raft_\w+) (\w+)$", scrape, re.MULTILINE))
        if len(families) < 20:
            raise Fault(f"only {len(families)} metrics of Raft in a scrape of {node['name']}")
        suffix = {"counter": "_total", "histogram": "_bucket", "gauge": ""}
        missing = [name for name, kind in families.items() if not re.search(rf"\b{name}{suffix[kind]}\b", shown)]
        if missing:
            raise Fault(f"on no panel: {', '.join(missing)}; add them in grafana/lib/pages.py")
        series = sum(1 for line in scrape.splitlines() if not line.startswith("#"))
        if series > SERIES_MAX:
            raise Fault(f"{node['name']} has {series} series, the budget is {SERIES_MAX}")
        print(f"{node['name']}: {len(families)} metrics of Raft, each on a panel; {series} series of at most {SERIES_MAX}")


def try_names(cluster, other, prometheus):
    """Two clusters of one name are two."""
    names = {series["metric"]["cluster"] for series in prometheus.query("konsul_build_info")}
    if len(names) != 1:
        raise Fault(f"clusters without a configured name are called {', '.join(sorted(names))}")
    until("both have a leader", lambda: len(prometheus.query("konsul_raft_is_leader == 1")) == 2)
    # A true rule is pending after its next evaluation.
    seen = "count_over_time(cluster:konsul_members_heard:count[5m]) >= 3"
    until("the rules were evaluated with both", lambda: len(prometheus.query(seen)) == 2)
    none_of(prometheus, cluster, other)
    print(f"two clusters called {names.pop()}, each with a leader: no alert")


def none_of(prometheus, *clusters):
    """None of the alerts about agreement is even pending."""
    for name in ("KonsulSplitBrain", "KonsulNoLeader", "KonsulQuorumLost", "KonsulNodeDown"):
        for cluster in clusters:
            state = prometheus.alert(name, cluster)
            if state != "inactive":
                raise Fault(f"{name} is {state} for {cluster.dir.name}")


def try_alert(cluster, other, prometheus, overview):
    """A change of leader is no alarm; no leader is one, until there is one again. Of two clusters, only for the one."""
    alert = "KonsulNoLeader"
    until(f"{alert} is inactive", lambda: prometheus.alert(alert, cluster) == "inactive")
    other.kill("n1")
    # The alert of the other cluster needs this time anyway.
    try_server_faults(cluster, overview)
    until(f"{alert} fires for the other cluster", lambda: prometheus.alert(alert, other) == "firing")
    until("no alert for this cluster", lambda: none_of(prometheus, cluster) is None)
    print(f"all of the other cluster is gone: {alert} fires for it, and nothing for this one")
    first = cluster.leader()
    cluster.kill(first)
    second = until("another node leads", lambda: cluster.leader() not in (None, first) and cluster.leader())
    leads = f'konsul_raft_is_leader{{node="{second}", cluster_id="{cluster.id}"}} == 1'
    until("Prometheus sees it", lambda: prometheus.query(leads))
    if prometheus.alert(alert, cluster) == "firing":
        raise Fault(f"{alert} fires over a change of leader")
    print(f"kill -9 of the leader, {first}: {second} leads, {alert} does not fire")
    overview.wait_fault("a dead server", "KonsulNodeDown", f"Lag: {first} down", "Failure tolerance: 0", "Problems: member_down")
    cluster.kill(second)
    began = time.monotonic()
    until(f"{alert} fires", lambda: prometheus.alert(alert, cluster) == "firing")
    print(f"kill -9 of {second} too: no leader, {alert} fires after {time.monotonic() - began:.0f} s")
    overview.wait_fault("a lost majority", "KonsulQuorumLost", "Available: no leader", f"Firing alerts: {alert}", "Problems: unknown")
    for stopped in (cluster, other):
        stopped.env("start")
    for started in (cluster, other):
        until(f"{alert} ends", lambda started=started: prometheus.alert(alert, started) == "inactive")
    print(f"all started again: {alert} has ended")
    overview.wait_recovered()


def snapshots(cluster, prometheus):
    """Has each node make one more snapshot than Prometheus has seen, and waits until it has seen that."""

    def seen():
        built = prometheus.query(f'konsul_raft_snapshots_total{{op="build", result="ok", cluster_id="{cluster.id}"}}')
        return {series["metric"]["node"]: float(series["value"][1]) for series in built}

    before = seen()

    def look():
        late = [name for name, count in seen().items() if count <= before[name]]
        # Without a new entry, the node would build no snapshot.
        cluster.ctl("kv", "put", "grafana/news", str(time.monotonic()))
        for name in late:
            done = cluster.ctl("cluster", "snapshot", server=f"unix://{cluster.nodes[name]['admin_socket']}")
            if done.returncode != 0:
                raise Fault(f"no snapshot of {name}: {done.stderr}")
        return not late

    until("one more snapshot of each node", look)


def busy(cluster, prometheus):
    """Something for every panel to show."""
    # The first failure creates the series, and the second one increases them.
    for _ in range(2):
        snapshots(cluster, prometheus)
    kept = cluster.ctl("snapshot", "follow", "--once", "--to", str(cluster.dir / "backups"))
    if kept.returncode != 0:
        raise Fault(f"the log is not kept: {kept.stderr}")
    line = [ROOT / "scripts/env", "--dir", cluster.dir, "--duration", "60s", "--clients", "4", "load"]
    return subprocess.Popen(line, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True)


def run(scratch, args):
    cluster, prometheus, load = Cluster(scratch, args.bin, args.port_base), None, None
    other = Cluster(scratch, args.bin, args.port_base + 10, name="other", nodes=1)
    linked = Cluster(scratch, args.bin, args.port_base + 20, name="linked", nodes=1)
    overview = None
    try:
        targets = cluster.start(*(("--disk", "256") if IS_ROOT else ())).targets() + other.start().targets()
        prometheus = Prometheus(scratch, args.port_base + 99, targets)
        until("all nodes are scraped", lambda: len(prometheus.query("konsul_build_info")) == len(targets))
        labels = prometheus.query(f'konsul_build_info{{cluster_id="{cluster.id}"}}')[0]["metric"]
        try_names(cluster, other, prometheus)
        overview = Overview(prometheus, cluster, labels)
        overview.wait("a new cluster", lambda shown: shown == ["Last verified backup: never"])
        cluster.must("snapshot", "save", "--verify", "--report", str(cluster.dir / "backup.kbs"))
        overview.wait("a healthy cluster", lambda shown: not shown)
        cluster.link_to(linked.start(), "dc2")
        load = busy(cluster, prometheus)
        try_panels(prometheus, labels)
        try_failing_services(cluster, prometheus, labels)
        try_coverage(cluster)
        os.killpg(load.pid, signal.SIGTERM)
        try_link(cluster, linked, prometheus)
        try_alert(cluster, other, prometheus, overview)
        try_agent_and_backup(cluster, overview)
    finally:
        if overview:
            overview.end()
        if load:
            try:
                os.killpg(load.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
            load.wait()
        if prometheus:
            prometheus.end()
        for made in (cluster, other, linked):
            if (made.dir / "test-cluster").exists():
                made.env("reset")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin", type=pathlib.Path, default=ROOT / "target/debug", help="where konsuld and konsulctl are")
    parser.add_argument("--port-base", type=int, default=24500, help="ports of the nodes follow it [default: 24500]")
    args = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    with tempfile.TemporaryDirectory(prefix="konsul-grafana-") as scratch:
        # If this script runs as root, the nodes run as other users and need access.
        pathlib.Path(scratch).chmod(0o755)
        try:
            run(pathlib.Path(scratch), args)
        except Fault as fault:
            print(f"live.py: {fault}", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
