"""Losses of servers: all are killed with many keys, and one loses its data."""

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
from bench.clusters import LIMIT, ConsulApi, Konsul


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


def wait_until_ready(cluster: ConsulApi) -> None:
    """Waits until every server answers again."""
    for url in cluster.urls:
        time_until(f"{url}: a read after the restart", lambda: is_read(url))
    time.sleep(1)


def with_many_keys(cluster: ConsulApi, keys: int) -> measure.Figures:
    """Measures one cluster with many keys."""
    via = "batch" if isinstance(cluster, Konsul) else "txn"
    began = time.monotonic()
    measure.output(cluster.bench("load", "--keys", str(keys), "--via", via))
    figures = {"load": time.monotonic() - began, "memory": measure.anonymous(cluster)}
    usage = subprocess.run(["du", "-sm", cluster.disk(0)], capture_output=True, text=True, check=True).stdout
    figures["disk"] = int(usage.split()[0])
    for pid in cluster.pids:
        os.kill(pid, signal.SIGKILL)
    began = time.monotonic()
    for node in range(3):
        cluster.restart(node)
    time_until(f"{cluster.urls[0]}: a read after the restart", lambda: is_read(cluster.urls[0]))
    figures["restart"] = time.monotonic() - began
    wait_until_ready(cluster)
    leader = cluster.leader()
    figures["wiped"] = wipe(cluster, leader, (leader + 1) % 3)
    return figures


def wipe(cluster: ConsulApi, leader: int, victim: int) -> float:
    """Deletes the data of a follower. Returns the time in seconds until it has everything again."""
    os.kill(cluster.pids[victim], signal.SIGKILL)
    time.sleep(0.5)
    shutil.rmtree(cluster.disk(victim))
    target = cluster.applied(leader)

    def has_everything() -> bool:
        try:
            return cluster.applied(victim) >= target
        except (OSError, ValueError, KeyError):
            return False

    began = time.monotonic()
    cluster.restart(victim)
    time_until(f"{cluster.name}: the wiped server has everything", has_everything)
    return time.monotonic() - began


def many_keys(run: measure.Run) -> None:
    """Measures each cluster with many keys, one after the other."""
    keys = run.sizes.many_keys
    found = {cluster.name: with_many_keys(cluster, keys) for cluster in run.with_catalog}
    rows = [
        (f"{keys:,} keys written in bulk", "load", measure.seconds),
        ("the same: anonymous memory per server", "memory", measure.mebibytes),
        ("the same: disk space per server", "disk", measure.mebibytes),
        ("the same: all servers killed and started: first linearizable read", "restart", measure.seconds),
        ("the same: a server without data has everything again", "wiped", measure.seconds),
    ]
    for label, figure, form in rows:
        run.table.add(label, found, figure, form, is_less_better=True)
