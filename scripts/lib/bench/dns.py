"""Queries over DNS, with dnsperf from a package of Debian."""

import glob
import json
import os
import re
import shutil
import subprocess
import sys
import time
import urllib.request

from bench import measure
from bench.clusters import ROOT, ConsulApi

SERVICE = "dns-bench"


def dnsperf() -> tuple[str, dict[str, str]]:
    """Returns the path of dnsperf, which is fetched if it is not installed, and the environment that it needs."""
    installed = shutil.which("dnsperf")
    if installed:
        return installed, dict(os.environ)
    directory = os.path.join(ROOT, "target/consul/dnsperf")
    program = os.path.join(directory, "usr/bin/dnsperf")
    if not os.path.exists(program):
        fetch = '. "$0/scripts/lib/consul.bash" && mkdir -p "$1" && debian_packages "$@"'
        packages = ["dnsperf", "libldns3", "libnghttp2-14"]
        subprocess.run(["bash", "-c", fetch, ROOT, directory, "bookworm", *packages], stdout=sys.stderr, check=True)
    libraries = {os.path.dirname(found) for found in glob.glob(f"{directory}/**/*.so*", recursive=True)}
    return program, dict(os.environ, LD_LIBRARY_PATH=":".join(libraries))


def register(cluster: ConsulApi) -> None:
    """Registers a service with three instances."""
    for number in range(3):
        service = {"ID": SERVICE, "Service": SERVICE, "Port": 80}
        body = {"Node": f"{SERVICE}-{number}", "Address": f"10.9.0.{number + 1}", "Service": service}
        request = urllib.request.Request(f"{cluster.urls[0]}/v1/catalog/register", data=json.dumps(body).encode(), method="PUT")
        with urllib.request.urlopen(request, timeout=10) as answer:
            answer.read()


def queries(run: measure.Run) -> None:
    """Measures how many queries for a service one server answers."""
    program, environment = dnsperf()
    for cluster in run.with_catalog:
        register(cluster)
    # The answering servers may be followers, which receive the service a moment later.
    time.sleep(1)
    for kind in ("A", "SRV"):
        file = os.path.join(run.work, f"queries-{kind}")
        with open(file, "w", encoding="utf-8") as out:
            out.write(f"{SERVICE}.service.consul {kind}\n")

        def answers(cluster: ConsulApi, file: str = file) -> measure.Figures:
            host, port = cluster.dns
            command = [program, "-s", host, "-p", str(port), "-d", file, "-l", str(run.sizes.seconds), "-c", "8", "-q", "200"]
            text, servers, clients = measure.timed(cluster, command, environment)
            report = dict(re.findall(r"^\s*(Queries completed|Queries per second|Response codes):\s+(.*)$", text, re.M))
            if not report.get("Response codes", "").startswith("NOERROR"):
                sys.exit(f"{' '.join(command)}\n{text}")
            completed = int(report["Queries completed"].split()[0])
            return {
                "rate": float(report["Queries per second"]),
                "servers_us": servers * 1e6 / completed,
                "clients_us": clients * 1e6 / completed,
            }

        found = measure.medians(run.with_catalog, run.sizes.rounds, answers)
        run.table.add(f"DNS {kind} queries", found, "rate", measure.rate)
