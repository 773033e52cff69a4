"""A state that is twice as large as the memory of its server."""

import contextlib
import os
import pathlib
import sys
from collections.abc import Iterator

from bench import measure
from bench.clusters import Konsul, Load

CGROUPS = pathlib.Path("/sys/fs/cgroup")
LOADS = [
    ("write, 1 client", Load(1, write_percent=100)),
    ("write, 64 clients", Load(64, write_percent=100)),
    ("linearizable read, 64 clients", Load(64)),
]


@contextlib.contextmanager
def control_group(pid: int) -> Iterator[pathlib.Path]:
    """Moves a process to a new control group. Yields the file with its limit of memory, which includes the cache of files."""
    own = dict(line.split(":", 2)[1:] for line in pathlib.Path("/proc/self/cgroup").read_text(encoding="utf-8").splitlines())
    if "memory" in own:
        former = CGROUPS / f"memory{own['memory']}"
        group, limit = former / f"konsul-bench-{pid}", "memory.limit_in_bytes"
    else:
        # In version 2, a group with processes cannot limit groups below it.
        former = CGROUPS / f".{own['']}"
        group, limit = CGROUPS / f"konsul-bench-{pid}", "memory.max"
    group.mkdir()
    try:
        (group / "cgroup.procs").write_text(str(pid))
        yield group / limit
    finally:
        with contextlib.suppress(ProcessLookupError):
            (former / "cgroup.procs").write_text(str(pid))
        group.rmdir()


def state_bytes(cluster: Konsul) -> int:
    """Returns the space that the state of one server takes on the disk."""
    return max(file.stat().st_blocks * 512 for file in pathlib.Path(cluster.disk(0)).rglob("gen-*/data.mdb"))


def loads(run: measure.Run) -> None:
    """Fills the state, limits the memory, and applies each load. Consul and etcd take no part, because they need memory for all keys."""
    if os.geteuid() != 0:
        sys.exit("large-state: limits of memory need root")
    clusters = [cluster for cluster in run.clusters if isinstance(cluster, Konsul)]
    keys, seconds = 2 * run.sizes.many_keys, run.sizes.seconds
    with contextlib.ExitStack() as groups:
        limits = [groups.enter_context(control_group(pid)) for cluster in clusters for pid in cluster.pids]
        for cluster in clusters:
            measure.output(cluster.bench("load", "--keys", str(keys), "--via", "batch"))
        os.sync()
        # The processes themselves need some memory, however small the state is.
        memory = max(state_bytes(clusters[0]) // 2, 128 << 20)
        for limit in limits:
            limit.write_text(str(memory))
        for label, load in LOADS:
            found = measure.medians(
                clusters,
                run.sizes.rounds,
                lambda cluster: measure.closed_loop(cluster, cluster.load_command(load, keys, seconds), seconds),
            )
            run.table.add(f"{keys:,} keys, {memory >> 20} MiB of memory: {label}", found, "rate", measure.rate)
