"""Measures clusters in turn: rates and times as clients see them, and the processor time and memory of the servers."""

import dataclasses
import json
import os
import resource
import statistics
import subprocess
import sys
import threading
import time

from bench.clusters import WARMUP_S

TICKS = os.sysconf("SC_CLK_TCK")


@dataclasses.dataclass(frozen=True)
class Sizes:
    """The extent of the measurements."""

    # Duration of a closed loop.
    seconds: int
    # Each figure is the median of this many measurements.
    rounds: int
    keys: int
    watchers: int
    services: int
    # Keys of the measurements of restarts.
    many_keys: int
    # How often each fault of the leader is repeated.
    faults: int


@dataclasses.dataclass(frozen=True)
class Run:
    """Functions that all groups of measurements use."""

    clusters: list
    table: "Table"
    sizes: Sizes
    # A directory for temporary files.
    work: str

    @property
    def with_catalog(self):
        """The clusters that have services and checks."""
        return [cluster for cluster in self.clusters if cluster.has_catalog]


def medians(clusters, rounds, measure):
    """Measures the clusters in turn. Returns the median of each figure, by the name of the cluster."""
    found = {cluster.name: [] for cluster in clusters}
    for number in range(rounds):
        # The order alternates, so that no cluster is always measured after the same other one.
        for cluster in clusters if number % 2 == 0 else reversed(clusters):
            # Otherwise, this cluster would wait for the disk writes of the last one.
            os.sync()
            time.sleep(1)
            found[cluster.name].append(measure(cluster))
    return {name: {figure: statistics.median(one[figure] for one in figures) for figure in figures[0]} for name, figures in found.items()}


def servers_cpu(cluster):
    """Returns the processor time of all servers in seconds."""
    total = 0
    for pid in cluster.pids:
        with open(f"/proc/{pid}/stat", encoding="utf-8") as file:
            fields = file.read().rsplit(")", 1)[1].split()
        total += int(fields[11]) + int(fields[12])
    return total / TICKS


def clients_cpu():
    """Returns the processor time of all programs that this one has run so far, in seconds."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def output(command, environment=None):
    """Runs a program, and returns its output."""
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)}\n{done.stdout}{done.stderr}")
    return done.stdout


def timed(cluster, command, environment=None):
    """Runs a program that uses the cluster. Returns its output, and the processor time of servers and clients in seconds."""
    servers, clients = servers_cpu(cluster), clients_cpu()
    text = output(command, environment)
    return text, servers_cpu(cluster) - servers, clients_cpu() - clients


def load(cluster, command, environment=None):
    """Runs a load program. Returns its report, and the processor time of servers and clients in seconds."""
    text, servers, clients = timed(cluster, command, environment)
    report = json.loads(text)
    if report["errors"]:
        print(f"{cluster.name}: errors {report['errors']}: {' '.join(command)}", file=sys.stderr)
    return report, servers, clients


def closed_loop(cluster, command, seconds, environment=None):
    """Runs clients that each send their next request after the reply to the last one."""
    report, servers, clients = load(cluster, command, environment)
    # The processor time includes that of the warm-up.
    operations = max(report["ops_per_s"], 1) * (WARMUP_S + seconds)
    return {
        "rate": report["ops_per_s"], "p50": report["p50_us"] / 1e3, "p99": report["p99_us"] / 1e3,
        "servers_us": servers * 1e6 / operations, "clients_us": clients * 1e6 / operations,
    }


def memory(pid):
    """Returns the resident and the anonymous memory of a process in MiB."""
    with open(f"/proc/{pid}/status", encoding="utf-8") as file:
        rows = dict(line.split(":", 1) for line in file if ":" in line)
    return tuple(int(rows[key].split()[0]) / 1024 for key in ("VmRSS", "RssAnon"))


def anonymous(cluster):
    """Returns the anonymous memory of the server that has most of it, in MiB."""
    return max(memory(pid)[1] for pid in cluster.pids)


class Sampler:
    """Calls a function again and again while something else runs, and keeps the results."""

    def __init__(self, look, pause):
        self.values, self.look, self.pause, self.over = [look()], look, pause, threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)

    def run(self):
        """Calls the function until the end."""
        while not self.over.wait(self.pause):
            self.values.append(self.look())

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.over.set()
        self.thread.join()


def rate(value):
    """Formats operations per second."""
    return f"{value:,.0f}/s"


def milliseconds(value):
    """Formats a time."""
    return f"{value:,.0f} ms" if value >= 100 else f"{value:.2f} ms" if value < 10 else f"{value:.1f} ms"


def seconds(value):
    """Formats a time."""
    return f"{value:.2f} s" if value < 10 else f"{value:.0f} s"


def mebibytes(value):
    """Formats an amount of memory."""
    return f"{value:,.0f} MiB"


class Table:
    """Prints the table: a row for each figure, with how many times better that of Konsul is."""

    def __init__(self, names):
        self.names = names
        self.others = [name for name in names if name != "Konsul"]
        heads = ["load", *names, *(f"ratio to {name}" for name in self.others), *(f"{name}: µs of CPU" for name in names)]
        print(f"\n| {' | '.join(heads)} |\n|{'---|' * len(heads)}", flush=True)

    def add(self, label, found, figure, form, is_less_better=False, has_cpu=True):
        """Prints a row. `found` contains the figures of each cluster, by its name."""
        values = {name: figures[figure] for name, figures in found.items()}
        cells = [form(values[name]) if name in values else "" for name in self.names]
        for name in self.others:
            ratio = values["Konsul"] / values[name] if values.get(name) else 0
            if ratio and is_less_better:
                ratio = 1 / ratio
            cells.append(f"{ratio:.1f}" if ratio else "")
        for name in self.names:
            figures = found.get(name, {}) if has_cpu else {}
            cells.append(f"{figures['servers_us']:,.0f} + {figures['clients_us']:,.0f}" if "servers_us" in figures else "")
        print(f"| {label} | {' | '.join(cells)} |", flush=True)
