"""Losses of servers: all are killed with many keys, one loses its data, and a snapshot is saved and restored."""

import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable

from bench import measure
from bench.clusters import LIMIT, Cluster, Consul, Konsul

SETTLE_S = 6


def is_read(url: str) -> bool:
    """Returns whether a server answers a linearizable read."""
    try:
        with urllib.request.urlopen(f"{url}/v1/kv/bench/00000000?consistent", timeout=30) as answer:
            answer.read()
            return True
    except urllib.error.HTTPError as error:
        # The key may not exist.
        return error.code == 404
    except OSError:
        return False


def time_until(what: str, condition: Callable[[], bool]) -> float:
    """Returns the time in seconds until a condition holds."""
    began = time.monotonic()
    while not condition():
        if time.monotonic() > began + LIMIT:
            sys.exit(f"{what}: not after {LIMIT} s")
        time.sleep(0.005)
    return time.monotonic() - began


def time_until_read(cluster: Cluster, node: int) -> float:
    """Returns the time in seconds until a server answers a linearizable read."""

    def answers() -> bool:
        try:
            cluster.read(node)
        except OSError:
            return False
        return True

    return time_until(f"{cluster.urls[node]}: a read", answers)


def settle(cluster: Cluster) -> None:
    """Waits until every server answers, and the disk is idle. etcd changes its members only after 5 s without a failure."""
    for node in range(3):
        time_until_read(cluster, node)
    os.sync()
    time.sleep(SETTLE_S)


def with_many_keys(cluster: Cluster, keys: int, snapshot: str) -> measure.Figures:
    """Measures one cluster with many keys."""
    via = ["--via", "batch"] if isinstance(cluster, Konsul) else ["--via", "txn"] if isinstance(cluster, Consul) else []
    began = time.monotonic()
    measure.output([*cluster.fill_command(keys), *via])
    figures = {"load": time.monotonic() - began, "memory": measure.anonymous(cluster)}
    usage = subprocess.run(["du", "-sm", cluster.disk(0)], capture_output=True, text=True, check=True).stdout
    figures["disk"] = int(usage.split()[0])
    for pid in cluster.pids:
        os.kill(pid, signal.SIGKILL)
    began = time.monotonic()
    for node in range(3):
        cluster.restart(node)
    time_until_read(cluster, 0)
    figures["restart"] = time.monotonic() - began
    settle(cluster)
    began = time.monotonic()
    cluster.save(snapshot)
    figures["save"] = time.monotonic() - began
    figures["snapshot"] = os.path.getsize(snapshot) / 2**20
    settle(cluster)
    leader = cluster.leader()
    figures["wiped"] = wipe(cluster, leader, (leader + 1) % 3)
    settle(cluster)
    began = time.monotonic()
    cluster.restore(snapshot)
    time_until_read(cluster, 0)
    figures["restore"] = time.monotonic() - began
    os.remove(snapshot)
    settle(cluster)
    return figures


def wipe(cluster: Cluster, leader: int, victim: int) -> float:
    """Deletes the data of a follower. Returns the time in seconds until it has everything again."""
    os.kill(cluster.pids[victim], signal.SIGKILL)
    time.sleep(0.5)
    shutil.rmtree(cluster.disk(victim))
    target = cluster.applied(leader)

    def has_everything() -> bool:
        try:
            return cluster.applied(victim) >= target
        except OSError, ValueError, KeyError:
            return False

    began = time.monotonic()
    cluster.restart(victim)
    time_until(f"{cluster.name}: the wiped server has everything", has_everything)
    return time.monotonic() - began


def many_keys(run: measure.Run) -> None:
    """Measures each cluster with many keys, one after the other."""
    keys = run.sizes.many_keys
    found = {cluster.name: with_many_keys(cluster, keys, os.path.join(run.work, "snapshot")) for cluster in run.clusters}
    rows = [
        (f"{keys:,} keys written in bulk", "load", measure.seconds),
        ("the same: anonymous memory per server", "memory", measure.mebibytes),
        ("the same: disk space per server", "disk", measure.mebibytes),
        ("the same: all servers killed and started: first linearizable read", "restart", measure.seconds),
        ("the same: a server without data has everything again", "wiped", measure.seconds),
        ("the same: a snapshot is saved", "save", measure.seconds),
        ("the same: size of that snapshot", "snapshot", measure.mebibytes),
        ("the same: that snapshot is restored: first linearizable read", "restore", measure.seconds),
    ]
    for label, figure, form in rows:
        run.table.add(label, found, figure, form, is_less_better=True)
