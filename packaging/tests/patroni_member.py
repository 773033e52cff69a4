#!/usr/bin/env python3
"""Runs Patroni and PostgreSQL with the Consul of this host, until SIGTERM. Without arguments, only fetches them.

usage: patroni_member.py [DIRECTORY TOKEN]
"""

import json
import pathlib
import signal
import sys
import types

sys.dont_write_bytecode = True
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "daemon/tests/clients"))
from patroni import PATRONI, POSTGRES, Member

for package in (PATRONI, POSTGRES):
    package.fetch()
if len(sys.argv) > 1:
    member = Member(types.SimpleNamespace(number=1, address="127.0.0.1:8500"), pathlib.Path(sys.argv[1]), sys.argv[2])
    config = json.loads(member.config.read_text())
    # Patroni's default timeouts, with more frequent rounds.
    config["bootstrap"]["dcs"] |= {"ttl": 30, "loop_wait": 2, "retry_timeout": 10}
    member.config.write_text(json.dumps(config))
    member.start()
    signal.signal(signal.SIGTERM, lambda *_: member.kill())
    signal.pause()
