"""Konsul against its targets: latencies at a moderate load, three nodes against one, the lag of followers, and the time to recover."""

import contextlib
import os
import signal
import statistics
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from bench import clusters, measure, recovery
from bench.clusters import Konsul, answer

MODERATE = ["--clients", "16", "--rate", "1000"]
OPERATIONS = [
    ("write", ["put"]),
    ("read and CAS", ["cas"]),
    ("stale read", ["get", "--mode", "stale"]),
    ("linearizable read", ["get", "--mode", "strong"]),
]
LAG_INTERVAL_S = 0.02


def command(run: measure.Run, cluster: Konsul, words: list[str], urls: list[str] | None = None) -> list[str]:
    return cluster.bench(*words, "--keys", str(run.sizes.keys), "--keep", *clusters.window(run.sizes.seconds), urls=urls)


def members(url: str) -> Any:
    return answer(f"{url}/v1/cluster/status")["members"]


def lag(cluster: Konsul, load: list[str]) -> measure.Figures:
    """Returns the 99th percentile of the entries that a follower lacks, as the leader reports them during the load."""
    url, samples = cluster.urls[cluster.leader()], []
    with ThreadPoolExecutor() as pool:
        done = pool.submit(measure.output, load)
        while not done.done():
            samples += [member["lag"] for member in members(url) if member["role"] != "leader"]
            time.sleep(LAG_INTERVAL_S)
        done.result()
    return {"entries": statistics.quantiles(samples, n=100, method="inclusive")[-1]}


@contextlib.contextmanager
def single_node(run: measure.Run, program: str) -> Iterator[str]:
    """Yields the URL of a cluster of one."""
    address = f"127.0.0.1:{clusters.free_ports(1)[0]}"
    line = [program, "--data-dir", os.path.join(run.work, "single"), "--http", address, "--set", "dns.listen=[]"]
    process = subprocess.Popen(line, stderr=subprocess.DEVNULL)
    try:
        recovery.time_until("the single node answers", lambda: recovery.is_read(f"http://{address}"))
        yield f"http://{address}"
    finally:
        clusters.kill([process])


def against_one(run: measure.Run, cluster: Konsul) -> None:
    """Prints how many times as many operations one node answers as three."""
    with single_node(run, cluster.program) as single:
        measure.output(cluster.bench("load", "--keys", str(run.sizes.keys), urls=[single]))
        for label, words in [OPERATIONS[0], OPERATIONS[3]]:

            def ratio(_: Konsul) -> measure.Figures:
                one, three = (
                    measure.load(cluster, command(run, cluster, [*words, "--clients", "64"], urls))[0]["ops_per_s"]
                    for urls in ([single], cluster.urls)
                )
                return {"ratio": one / three}

            found = measure.medians([cluster], run.sizes.rounds, ratio)
            run.table.add(f"{label}, 64 clients: one node against three", found, "ratio", lambda value: f"{value:.1f} times")


def recover(cluster: Konsul) -> measure.Figures:
    """Kills the leader, and starts it again. Returns the time until the cluster survives the next failure."""
    leader = cluster.leader()
    began = time.monotonic()
    os.kill(cluster.pids[leader], signal.SIGKILL)
    cluster.restart(leader)

    def is_whole() -> bool:
        with contextlib.suppress(OSError):
            status = answer(f"{cluster.urls[leader]}/v1/cluster/status")
            return bool(status["healthy"] and status["failure_tolerance"] == 1)
        return False

    recovery.time_until("the cluster is healthy", is_whole)
    return {"seconds": time.monotonic() - began}


def targets(run: measure.Run) -> None:
    """Measures this version of Konsul alone."""
    cluster, rounds = run.clusters[0], run.sizes.rounds
    assert isinstance(cluster, Konsul)
    measure.output(cluster.fill_command(run.sizes.keys))
    for label, words in OPERATIONS:
        load = command(run, cluster, [*words, *MODERATE])
        found = measure.medians([cluster], rounds, lambda cluster: measure.closed_loop(cluster, load, run.sizes.seconds))
        run.table.add(f"{label}, 1,000 a second: 99th percentile", found, "p99", measure.milliseconds, has_cpu=False)
    for label, words in [("1,000 writes a second", MODERATE), ("writes of 64 clients", ["--clients", "64"])]:
        load = command(run, cluster, ["put", *words])
        found = measure.medians([cluster], rounds, lambda cluster: lag(cluster, load))
        run.table.add(f"lag of a follower at {label}: 99th percentile", found, "entries", lambda value: f"{value:.0f} entries")
    against_one(run, cluster)
    found = measure.medians([cluster], rounds, recover)
    run.table.add("the leader is killed and starts again: until the cluster is healthy", found, "seconds", measure.seconds)
