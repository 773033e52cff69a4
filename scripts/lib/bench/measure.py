"""Measures clusters in turn: rates and times as clients see them, and the processor time and memory of the servers."""

import dataclasses
import json
import os
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol, TypeVar

from bench.clusters import WARMUP_S, Cluster, ConsulApi

TICKS = os.sysconf("SC_CLK_TCK")

# The results of one measurement, by their names.
Figures = dict[str, float]
Environment = dict[str, str] | None


class Servers(Protocol):
    """The processes of one system."""

    @property
    def name(self) -> str: ...

    @property
    def pids(self) -> list[int]: ...


Measured = TypeVar("Measured", bound=Servers)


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

    clusters: list[Cluster]
    table: "Table"
    sizes: Sizes
    # A directory for temporary files.
    work: str

    @property
    def with_catalog(self) -> list[ConsulApi]:
        """The clusters that have services and checks."""
        return [cluster for cluster in self.clusters if isinstance(cluster, ConsulApi)]


def medians(clusters: Sequence[Measured], rounds: int, measure: Callable[[Measured], Figures]) -> dict[str, Figures]:
    """Measures the clusters in turn. Returns the median of each figure, by the name of the cluster."""
    found: dict[str, list[Figures]] = {cluster.name: [] for cluster in clusters}
    for number in range(rounds):
        # The order alternates, so that no cluster is always measured after the same other one.
        for cluster in clusters if number % 2 == 0 else reversed(clusters):
            # Otherwise, this cluster would wait for the disk writes of the last one.
            os.sync()
            time.sleep(1)
            found[cluster.name].append(measure(cluster))
    return {name: {figure: statistics.median(one[figure] for one in figures) for figure in figures[0]} for name, figures in found.items()}


def servers_cpu(cluster: Servers) -> float:
    """Returns the processor time of all servers in seconds."""
    total = 0
    for pid in cluster.pids:
        with open(f"/proc/{pid}/stat", encoding="utf-8") as file:
            fields = file.read().rsplit(")", 1)[1].split()
        total += int(fields[11]) + int(fields[12])
    return total / TICKS


def clients_cpu() -> float:
    """Returns the processor time of all programs that this one has run so far, in seconds."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def output(command: list[str], environment: Environment = None) -> str:
    """Runs a program, and returns its output."""
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)}\n{done.stdout}{done.stderr}")
    return done.stdout


def timed(cluster: Servers, command: list[str], environment: Environment = None) -> tuple[str, float, float]:
    """Runs a program that uses the cluster. Returns its output, and the processor time of servers and clients in seconds."""
    servers, clients = servers_cpu(cluster), clients_cpu()
    text = output(command, environment)
    return text, servers_cpu(cluster) - servers, clients_cpu() - clients


def load(cluster: Servers, command: list[str], environment: Environment = None) -> tuple[dict[str, Any], float, float]:
    """Runs a load program. Returns its report, and the processor time of servers and clients in seconds."""
    text, servers, clients = timed(cluster, command, environment)
    report = json.loads(text)
    if report["errors"]:
        print(f"{cluster.name}: errors {report['errors']}: {' '.join(command)}", file=sys.stderr)
    return report, servers, clients


def closed_loop(cluster: Servers, command: list[str], seconds: int, environment: Environment = None) -> Figures:
    """Runs clients that each send their next request after the reply to the last one."""
    report, servers, clients = load(cluster, command, environment)
    # The processor time includes that of the warm-up.
    operations = max(report["ops_per_s"], 1) * (WARMUP_S + seconds)
    return {
        "rate": report["ops_per_s"],
        "p50": report["p50_us"] / 1e3,
        "p99": report["p99_us"] / 1e3,
        "servers_us": servers * 1e6 / operations,
        "clients_us": clients * 1e6 / operations,
    }


def memory(pid: int) -> tuple[float, ...]:
    """Returns the resident and the anonymous memory of a process in MiB."""
    with open(f"/proc/{pid}/status", encoding="utf-8") as file:
        rows = dict(line.split(":", 1) for line in file if ":" in line)
    return tuple(int(rows[key].split()[0]) / 1024 for key in ("VmRSS", "RssAnon"))


def anonymous(cluster: Servers) -> float:
    """Returns the anonymous memory of the server that has most of it, in MiB."""
    return max(memory(pid)[1] for pid in cluster.pids)


def rate(value: float) -> str:
    """Formats operations per second."""
    return f"{value:,.0f}/s"


def milliseconds(value: float) -> str:
    """Formats a time."""
    return f"{value:,.0f} ms" if value >= 100 else f"{value:.2f} ms" if value < 10 else f"{value:.1f} ms"


def seconds(value: float) -> str:
    """Formats a time."""
    return f"{value:.2f} s" if value < 10 else f"{value:.0f} s"


def mebibytes(value: float) -> str:
    """Formats an amount of memory."""
    return f"{value:,.0f} MiB"


class Table:
    """Prints the table: a row for each figure, with how many times better that of Konsul is."""

    def __init__(self, names: list[str]) -> None:
        self.names = names
        self.others = [name for name in names if name != "Konsul"]
        heads = ["load", *names, *(f"ratio to {name}" for name in self.others), *(f"{name}: µs of CPU" for name in names)]
        print(f"\n| {' | '.join(heads)} |\n|{'---|' * len(heads)}", flush=True)

    def add(
        self,
        label: str,
        found: dict[str, Figures],
        figure: str,
        form: Callable[[float], str],
        is_less_better: bool = False,
        has_cpu: bool = True,
    ) -> None:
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
