"""Reads and writes of keys."""

from bench import measure
from bench.clusters import Load

# Each load with the figures that the table shows.
LOADS = [
    ("write, 1 client at the leader", Load(1, write_percent=100, is_at_leader=True), ["p50"]),
    ("write, 64 clients", Load(64, write_percent=100), ["rate", "p99"]),
    ("write, 256 clients", Load(256, write_percent=100), ["rate", "p99"]),
    ("linearizable read, 1 client at the leader", Load(1, is_at_leader=True), ["p50"]),
    ("linearizable read, 64 clients", Load(64), ["rate"]),
    ("linearizable read, 256 clients", Load(256), ["rate"]),
    ("stale read, 64 clients", Load(64, is_stale=True), ["rate"]),
    ("90 % linearizable reads, 10 % writes, 64 clients", Load(64, write_percent=10), ["rate"]),
]


def loads(run: measure.Run) -> None:
    """Writes all keys once, and then applies each load."""
    keys, seconds = run.sizes.keys, run.sizes.seconds
    for cluster in run.clusters:
        measure.output(cluster.fill_command(keys))
        cluster.wait_until_settled()
    for label, load, figures in LOADS:
        found = measure.medians(
            run.clusters,
            run.sizes.rounds,
            lambda cluster: measure.closed_loop(cluster, cluster.load_command(load, keys, seconds), seconds),
        )
        if "rate" in figures:
            run.table.add(label, found, "rate", measure.rate)
        if "p50" in figures:
            run.table.add(f"{label}: median latency", found, "p50", measure.milliseconds, is_less_better=True)
        if "p99" in figures:
            label = "the same: 99th percentile of the latency"
            run.table.add(label, found, "p99", measure.milliseconds, is_less_better=True, has_cpu=False)
