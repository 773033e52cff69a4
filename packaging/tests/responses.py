#!/usr/bin/env python3
"""Prints what this host responds about the data of consul.bash, in a form that is the same for Consul and Konsul.

usage: responses.py TOKEN...
"""

import http.client
import json
import socket
import struct
import sys

KEYS = "app/color", "public/a", "secret/a", "secret/b"
SERVICES = "web", "smtp", "vault"
NAMES = [f"{name}.service" for name in (*SERVICES, "one.web", "one.worker", "two.web", "two.worker")] + ["blue-web.query", "n4.node.fra1"]


def ask(token, method, path):
    connection = http.client.HTTPConnection("127.0.0.1", 8500, timeout=40)
    connection.request(method, f"/v1/{path}", headers={"X-Consul-Token": token})
    with connection.getresponse() as response:
        return response.status, response.read()


def show(token, path, summary):
    status, body = ask(token, "GET", path)
    print(token, path, summary(json.loads(body)) if status == 200 else "refused")


def instance(row):
    fields = [row[name] for name in ("Node", "Address", "ServiceID", "ServicePort")]
    return *fields, (row["NodeMeta"] or {}).get("Rack"), (row["ServiceMeta"] or {}).get("Owner")


def resolves(name):
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(20)
        client.sendto(struct.pack(">6H", 1, 0x100, 1, 0, 0, 0) + labels + struct.pack(">B2H", 0, 1, 1), ("127.0.0.1", 8600))
        return struct.unpack_from(">4H", client.recv(4096))[3] > 0


for token in sys.argv[1:]:
    for key in KEYS:
        print(token, key, ask(token, "GET", f"kv/{key}")[0], ask(token, "PUT", f"kv/{key}?cas=1")[0])
    show(token, "catalog/services", lambda tags: sorted((name, sorted(own)) for name, own in tags.items()))
    for service in SERVICES:
        show(token, f"catalog/service/{service}", lambda rows: [instance(row) for row in rows])
    show(token, "query/blue-web/execute", lambda result: [row["Service"]["ID"] for row in result["Nodes"] or []])
for name in NAMES:
    print(name, "resolves" if resolves(f"{name}.consul") else "")
