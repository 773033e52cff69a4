#!/usr/bin/env python3
"""Watches the units of holders.bats from outside of their hosts, 20 times a second.

usage: holders.py NSPAWN_FILE NSPAWN_FILE UNIT[=ADDRESS]...

A unit is present on a host while its control group has a process, or the host has its address. It is a fault if that is so while the other
host has the unit, too, or holds its lock. Each fault is printed once, as a line that begins with FAILED.
"""

import os
import pathlib
import sys
import time


def read(path):
    try:
        return pathlib.Path(path).read_text()
    except OSError:
        return ""


def init_of(nspawn_file):
    """Returns the directory in /proc of the PID 1 of a host, or one that does not exist."""
    nspawn = read(nspawn_file).strip()
    children = read(f"/proc/{nspawn}/task/{nspawn}/children").split()
    return next((f"/proc/{child}" for child in children if "\t1\nNSpgid:" in read(f"/proc/{child}/status")), "/proc/none")


def is_present(init, unit, address):
    group = f"system-{unit.split('@')[0]}.slice/{unit}" if "@" in unit else unit
    has_processes = "populated 1" in read(f"{init}/root/sys/fs/cgroup/system.slice/{group}.service/cgroup.events")
    return has_processes or bool(address) and f" {address}\n" in read(f"{init}/net/fib_trie")


def holds_lock(init, unit):
    return any(os.path.exists(f"{init}/root/run/konsul-{kind}/{unit}/held") for kind in ("lock", "once"))


def main():
    hosts, units = sys.argv[1:3], [argument.partition("=")[::2] for argument in sys.argv[3:]]
    seen = set()
    while True:
        inits = [init_of(host) for host in hosts]
        for unit, address in units:
            for number, (own, other) in enumerate([inits, inits[::-1]]):
                if not is_present(own, unit, address):
                    continue
                is_taken = is_present(other, unit, address) or holds_lock(other, unit)
                # The second look rules out a hand-over between the reads.
                line = f"FAILED: {unit} is on both hosts" if is_taken and is_present(own, unit, address) else f"{unit} seen on {number}"
                if line not in seen:
                    print(f"{line} at {time.strftime('%T')}", flush=True)
                    seen.add(line)
        time.sleep(0.05)


if __name__ == "__main__":
    main()
