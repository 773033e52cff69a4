"""One of the two clusters. Replaces what each cluster chooses for itself (ids, indexes, times) by names that both share."""

import bisect
import json
import re
from dataclasses import dataclass

from .dice import MEMBERS
from .request import Json, Reply, Request
from .wire import Dns, Http

UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
PLACEHOLDER = re.compile(r'"<(index:[^>]*)>"|<([^>]*)>')
INDEXES_IN_ERROR = re.compile(r"(?<=current modify index )(\d+) != (\d+)")
UNKNOWN_ID = "99999999-9999-4999-8999-999999999999"
# The values of these headers are compared. For the opaque ones, only their presence is compared.
HEADERS = ("content-type", "x-consul-reason", "x-consul-effective-consistency", "x-consul-knownleader")
OPAQUE_HEADERS = ("x-consul-index", "x-consul-lastcontact", "x-consul-contenthash")
OPAQUE_MEMBERS = ("CreateTime", "ExpirationTime", "Hash", "ContentHash")
# The clients of DNS are anonymous. `web` is the token of an application.
FIXED_RULES = {
    "anonymous": 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } query_prefix "" { policy = "read" }',
    "web": 'service_prefix "web" { policy = "write" } node "h1" { policy = "write" } node "n2" { policy = "read" } '
    'key_prefix "app/" { policy = "write" } key_prefix "app/b" { policy = "read" } session "n1" { policy = "write" } '
    'query "q" { policy = "write" }',
}
ANONYMOUS_ID = "00000000-0000-0000-0000-000000000002"


@dataclass(frozen=True)
class Ports:
    http: int
    dns: int


class Side:
    def __init__(self, ports: dict[str, Ports], root_secret: str) -> None:
        self.http = {host: Http(port.http) for host, port in ports.items()}
        self.dns = {host: Dns(port.dns) for host, port in ports.items()}
        self.secrets = {"root": root_secret, "anonymous": ""}
        # The values of the placeholders, and the shared name of each id.
        self.ids: dict[str, str] = {}
        self.names: dict[str, str] = {}
        # The highest index of an object that was read: so far, and at the start of the sequence and after each of its steps.
        self.index_max = 0
        self.marks: list[int] = []
        self.run = 0
        self.create_fixed_tokens()
        self.fixed_names = dict(self.names)

    def close(self) -> None:
        for host in self.http:
            self.http[host].close()
            self.dns[host].close()

    def administer(self, method: str, path: str, body: Json = None, host: str = "server") -> Json:
        """Sends a request that is not compared."""
        status, _, text = self.http[host].ask(method, path, self.secrets["root"], "" if body is None else json.dumps(body))
        assert status in (200, 409), f"{method} {path}: {status} {text}"
        return json.loads(text, object_hook=self.noted) if text else None

    def create_fixed_tokens(self) -> None:
        root = self.administer("GET", "acl/token/self")
        self.bind("root", root)
        # The products describe their first token in other words.
        self.administer("PUT", f"acl/token/{root['AccessorID']}", {"Policies": root["Policies"]})
        for name, rules in FIXED_RULES.items():
            self.bind(f"{name} policy", self.administer("PUT", "acl/policy", {"Name": name, "Rules": rules}))
        self.administer("PUT", f"acl/token/{ANONYMOUS_ID}", {"Policies": [{"Name": "anonymous"}]})
        self.bind("web", self.administer("PUT", "acl/token", {"Policies": [{"Name": "web"}]}))

    def reset(self) -> None:
        """Removes all that a sequence has created."""
        for host in MEMBERS:
            for kind in ("service", "check"):
                for name in self.administer("GET", f"agent/{kind}s", host=host):
                    self.administer("PUT", f"agent/{kind}/deregister/{name}", host=host)
        for session in self.administer("GET", "session/list"):
            self.administer("PUT", f"session/destroy/{session['ID']}")
        for node in self.administer("GET", "catalog/nodes"):
            if node["Node"] not in MEMBERS.values():
                self.administer("PUT", "catalog/deregister", {"Node": node["Node"]})
        for kind, path in {"query": "query", "acl/token": "acl/tokens", "acl/role": "acl/roles", "acl/policy": "acl/policies"}.items():
            for row in self.administer("GET", path):
                name = row.get("AccessorID") or row["ID"]
                if name not in self.fixed_names and not name.startswith("00000000-"):
                    self.administer("DELETE", f"{kind}/{name}")
        self.administer("DELETE", "kv/?recurse")
        self.ids, self.names, self.marks = {}, dict(self.fixed_names), []
        self.secrets = {name: self.secrets[name] for name in ("root", *FIXED_RULES)}
        self.run += 1
        self.end_step()

    def end_step(self) -> None:
        self.marks.append(self.index_max)

    def step_of(self, index: int) -> str:
        """Names the step that first showed an object with this index or a higher one."""
        return f"step {bisect.bisect_left(self.marks, index)}" if index else "none"

    def bind(self, name: str, created: Json) -> None:
        self.ids[name] = created.get("AccessorID") or created["ID"]
        self.names[self.ids[name]] = f"{name} of step {len(self.marks)}"
        if "SecretID" in created:
            self.secrets[name] = created["SecretID"]
            self.names[created["SecretID"]] = f"secret of {self.names[self.ids[name]]}"

    def modify_index(self, kind: str, name: str, part: str = "") -> int:
        operation: Json = {
            "KV": {"Key": name},
            "Node": {"Node": {"Node": name}},
            "Service": {"Node": name, "Service": {"ID": part}},
            "Check": {"Check": {"Node": name, "CheckID": part}},
        }[kind]
        results = self.administer("PUT", "txn", [{kind: {"Verb": "get"} | operation}])["Results"]
        return int(results[0][kind]["ModifyIndex"]) if results else 0

    def filled(self, text: str) -> str:
        def value(match: re.Match[str]) -> str:
            name = match[1] or match[2]
            return str(self.modify_index(*name.split(":")[1:])) if name.startswith("index:") else self.ids.get(name, UNKNOWN_ID)

        return PLACEHOLDER.sub(value, text.replace("<run>", str(self.run)))

    def noted(self, members: dict[str, Json]) -> dict[str, Json]:
        self.index_max = max(self.index_max, members.get("ModifyIndex", 0))
        return members

    def shared(self, members: dict[str, Json]) -> dict[str, Json]:
        if "ModifyIndex" in self.noted(members):
            members["CreateIndex"] = self.step_of(members["CreateIndex"])
            members["ModifyIndex"] = self.step_of(members["ModifyIndex"])
        for name in OPAQUE_MEMBERS:
            if members.get(name):
                members[name] = "present"
        return members

    def ask(self, request: Request) -> Reply:
        if request.method == "DNS":
            return self.dns[request.host].ask(*request.path.split("?"))
        body = "" if request.body is None else self.filled(json.dumps(request.body))
        secret = self.secrets.get(request.token, UNKNOWN_ID)
        status, headers, text = self.http[request.host].ask(request.method, self.filled(request.path), secret, body)
        if request.binds and status == 200:
            self.bind(request.binds, json.loads(text))
        text = UUID.sub(lambda match: self.names.get(match[0], match[0]), text)
        text = INDEXES_IN_ERROR.sub(lambda match: " != ".join(self.step_of(int(index)) for index in match.groups()), text)
        is_json = text and headers.get("content-type") == "application/json"
        shown = {name: headers[name] if name in HEADERS else "present" for name in HEADERS + OPAQUE_HEADERS if name in headers}
        return Reply(status, shown, json.loads(text, object_hook=self.shared) if is_json else text)
