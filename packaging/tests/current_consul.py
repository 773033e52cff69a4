"""A stand-in for an agent of Consul 1.18 and newer. current_consul.bash installs it.

It owns the ports for HTTP and DNS, and runs Consul 1.8.7, the engine, on other ports. It adds these behaviours of the newer source:

- the policy builtin/global-read-only, and one slash in the names of policies;
- templated policies of tokens and roles, which an update replaces, and binding rules for policies and templates;
- a token for DNS, which is set through the API and stored in acl-tokens.json;
- the default of server_rejoin_age_max;
- newer fields and status codes in responses, and no routes for legacy tokens.

The engine stores the new objects under encoded names, so its servers replicate them. It reads the configuration files itself, which therefore
cannot have newer settings. HTTPS and gRPC are not simulated.
"""

import http.client
import json
import os
import re
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time
from dataclasses import dataclass, field, replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

Object = dict[str, Any]

HOME = Path("/usr/lib/current-consul")
USUAL_PORTS = {"http": 8500, "dns": 8600, "server": 8300}
ENGINE_PORTS = {name: port + 1000 for name, port in USUAL_PORTS.items()}
REJOIN_AGE_SECONDS_MAX = 7 * 24 * 3600
READ_ONLY = "builtin/global-read-only"
READ_ONLY_ID = "00000000-0000-0000-0000-000000000002"
# The encoded names: of a slash, of the policy for a template, and of the service identity by which a login gets a policy.
SLASH = "_slash_"
TEMPLATE = "template__"
POLICY = "policy__"
# The last digit of the id, and the rules as kind, name and level.
TEMPLATES = {
    "builtin/service": (3, ["service:{}:write", "service:{}-sidecar-proxy:write", "service_prefix::read", "node_prefix::read"]),
    "builtin/node": (4, ["node:{}:write", "service_prefix::read"]),
    "builtin/dns": (5, ["node_prefix::read", "service_prefix::read", "query_prefix::read"]),
}
# By a field that identifies the kind of object.
NEWER_FIELDS: dict[str, Object] = {
    "EnableTagOverride": {"PeerName": "", "Locality": None},
    "ServiceEnableTagOverride": {"ServiceSocketPath": "", "ServiceLocality": None},
    "CheckID": {"Interval": "", "Timeout": "", "ExposedPort": 0},
    "NearestN": {"Targets": None},
}
# The subjects of the planted differences, which current_consul_fill creates.
AUDITOR = "00000000-0000-4000-8000-000000000101"
SERVICE = "00000000-0000-4000-8000-000000000102"
LEDGER_ADDRESS = "10.9.7.1"


@dataclass(frozen=True)
class Response:
    status: int
    body: bytes
    headers: list[tuple[str, str]] = field(default_factory=list)


@dataclass(frozen=True)
class Request:
    method: str
    target: str
    token: str
    body: bytes = b""

    @property
    def path(self) -> str:
        return unquote(urlsplit(self.target).path)

    def send(self) -> Response:
        connection = http.client.HTTPConnection("127.0.0.1", ENGINE_PORTS["http"])
        try:
            connection.request(self.method, self.target, self.body, {"X-Consul-Token": self.token})
            response = connection.getresponse()
            return Response(response.status, response.read(), response.getheaders())
        finally:
            connection.close()


@dataclass
class Refusal(Exception):
    response: Response


def setting(name: str) -> str:
    """Returns the last value of a setting in the files, whether they are HCL or JSON."""
    text = "\n".join(path.read_text() for path in sorted(Path("/etc/consul.d").iterdir()) if path.suffix in (".hcl", ".json"))
    return str(["", *re.findall(rf'\b{name}"?\s*[=:]\s*"?([^\s",}}]+)', text)][-1])


DATA = Path(setting("data_dir"))
TOKENS_FILE = DATA / "acl-tokens.json"
ENGINE_FILE = DATA / "engine.json"
MANAGEMENT = setting("master")
CONFIGURED_DEFAULT = setting("default")
API_TOKENS: dict[str, str] = json.loads(TOKENS_FILE.read_text()) if TOKENS_FILE.exists() else {}
POLICY_IDS: dict[str, str] = {}
POLICY_LOCK = threading.Lock()


def encoded(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def manage(method: str, path: str, body: object = None) -> Any:
    response = Request(method, f"/v1/{path}", MANAGEMENT, b"" if body is None else encoded(body)).send()
    if response.status != 200:
        raise Refusal(response)
    return json.loads(response.body or "null")


def planted() -> str:
    return (HOME / "planted").read_text().strip()


# Policies and templates.


def hcl(rules: list[str]) -> str:
    return "".join('{} "{}" {{\n\tpolicy = "{}"\n}}\n'.format(*rule.split(":")) for rule in rules)


def policy_id(name: str, rules: str) -> str:
    """Returns the id of a policy that clients cannot delete, and creates the policy at its first use."""
    with POLICY_LOCK:
        if name not in POLICY_IDS:
            try:
                policy = manage("GET", f"acl/policy/name/{name}?stale")
            except Refusal:
                policy = manage("PUT", "acl/policy", {"Name": name, "Rules": rules})
            POLICY_IDS[name] = policy["ID"]
        return POLICY_IDS[name]


def read_only_id() -> str:
    named = [f"{kind}_prefix::read" for kind in ("agent", "event", "identity", "key", "node", "query", "service", "session")]
    unnamed = [f'{kind} = "read"\n' for kind in ("acl", "keyring", "mesh", "operator", "peering")]
    return policy_id(READ_ONLY.replace("/", SLASH), hcl(named) + "".join(unnamed))


def template_name(template: str, variables: Object | None) -> str:
    subjects = [value for name, value in (variables or {}).items() if name.lower() == "name" and value]
    if template not in TEMPLATES or bool(subjects) != (template != "builtin/dns"):
        raise Refusal(Response(400, b"unknown template, or wrong variables"))
    return TEMPLATE + "__".join([template.removeprefix("builtin/"), *subjects])


def template_link(name: str) -> Object:
    kind, _, subject = name.removeprefix(TEMPLATE).partition("__")
    template = f"builtin/{kind}"
    link: Object = {"TemplateID": f"{READ_ONLY_ID[:-1]}{TEMPLATES[template][0]}", "TemplateName": template}
    return link | ({"TemplateVariables": {"name": subject}} if subject else {})


def template_rules(name: str) -> str:
    link = template_link(name)
    return hcl([rule.format(link.get("TemplateVariables", {}).get("name")) for rule in TEMPLATES[link["TemplateName"]][1]])


def for_engine(noun: str, wanted: Object) -> Object:
    """Converts an object of access control that a client writes."""
    for named in [wanted] if noun == "policy" else wanted.get("Policies") or []:
        named["Name"] = named.get("Name", "").replace("/", SLASH, 1)
        if named.get("ID") == READ_ONLY_ID:
            named["ID"] = read_only_id()
    for link in wanted.pop("TemplatedPolicies", None) or []:
        if link.get("Datacenters"):
            raise Refusal(Response(501, b"the datacenters of a template are not simulated"))
        name = template_name(link["TemplateName"], link.get("TemplateVariables"))
        wanted["Policies"] = [*(wanted.get("Policies") or []), {"ID": policy_id(name, template_rules(name))}]
    if wanted.get("BindType") == "policy":
        wanted.update(BindType="service", BindName=POLICY + wanted["BindName"].replace("/", SLASH, 1))
    if wanted.get("BindType") == "templated-policy":
        wanted.update(BindType="service", BindName=template_name(wanted["BindName"], wanted.pop("BindVars", None)))
    return wanted


def is_template(policy: Any) -> bool:
    return isinstance(policy, dict) and str(policy.get("Name")).startswith(TEMPLATE)


def for_client(stored: Object) -> Object:
    """Converts one object of a response. The objects inside it are already converted."""
    stored.pop("Legacy", None)
    if SLASH in str(stored.get("Name")):
        stored["Name"] = stored["Name"].replace(SLASH, "/")
    if stored.get("Name") == READ_ONLY:
        stored["ID"] = READ_ONLY_ID
    if templates := [template_link(link["Name"]) for link in stored.get("Policies") or [] if is_template(link)]:
        stored.update(TemplatedPolicies=templates, Policies=[link for link in stored["Policies"] if not is_template(link)])
    bound = stored.get("BindName", "")
    if bound.startswith(POLICY):
        stored.update(BindType="policy", BindName=bound.removeprefix(POLICY).replace(SLASH, "/"))
    if bound.startswith(TEMPLATE):
        link = template_link(bound)
        stored.update(BindType="templated-policy", BindName=link["TemplateName"], BindVars=link.get("TemplateVariables"))
    if "ACLDefaultPolicy" in stored:
        stored["ACLResolverSettings"] = {name: stored.pop(name) for name in ("ACLDefaultPolicy", "ACLDownPolicy")}
    for name in NEWER_FIELDS.keys() & stored.keys():
        stored = NEWER_FIELDS[name] | stored
    return stored


def complete_login(token: Object) -> Any:
    """Replaces the service identities that stand for policies and templates. A policy that does not exist grants nothing."""
    names = [identity["ServiceName"] for identity in token.get("ServiceIdentities", [])]
    ids = [policy["ID"] for policy in manage("GET", "acl/policies") if POLICY + policy["Name"] in names]
    ids += [policy_id(name, template_rules(name)) for name in names if name.startswith(TEMPLATE)]
    token["Policies"] = [{"ID": each} for each in ids]
    token["ServiceIdentities"] = [{"ServiceName": name} for name in names if not name.startswith((POLICY, TEMPLATE))]
    return manage("PUT", f"acl/token/{token['AccessorID']}", token)


# Requests.


def access_control(request: Request) -> Response:
    noun, _, rest = request.path.removeprefix("/v1/acl/").partition("/")
    if noun in ("create", "update", "destroy", "info", "clone", "list", "rules"):
        return Response(404, b"")
    if noun == "templated-policy" and rest.startswith("preview/"):
        name = template_name(rest.removeprefix("preview/"), json.loads(request.body or "{}"))
        return Response(200, encoded({"Name": "synthetic-policy", "Rules": template_rules(name)}))
    if (noun, rest, request.token) == ("token", "self", "anonymous"):
        return Response(403, b"ACL not found")
    own_id = read_only_id()
    if noun == "policy":
        if rest == READ_ONLY_ID and request.method != "GET":
            return Response(500, b"this policy is built in")
        target = re.sub(r"(/name/[^/?]+)/", rf"\1{SLASH}", request.target)
        request = replace(request, target=target.replace(READ_ONLY_ID, own_id))
    if request.method == "PUT" and request.body:
        request = replace(request, body=encoded(for_engine(noun, json.loads(request.body))))
    response = request.send()
    if response.status != 200:
        return replace(response, status=404) if noun == "policy" and response.body == b"ACL not found" else response
    if noun == "login":
        return replace(response, body=encoded(complete_login(json.loads(response.body))))
    if noun == "policies":
        return replace(response, body=encoded([policy for policy in json.loads(response.body) if not is_template(policy)]))
    return response


def engine_tokens(tokens: dict[str, str]) -> dict[str, str]:
    """Returns the tokens of the engine, which uses its default token for DNS."""
    others = {name: secret for name, secret in tokens.items() if name != "dns"}
    return others | {"default": tokens.get("dns") or tokens.get("default") or CONFIGURED_DEFAULT}


def configure_engine() -> None:
    """Writes the tokens for a start or a reload of the engine, which must not overwrite acl-tokens.json."""
    ENGINE_FILE.write_bytes(encoded({"acl": {"enable_token_persistence": False, "tokens": engine_tokens(API_TOKENS)}}))


def set_agent_token(request: Request) -> Response:
    kind = request.path.rpartition("/")[2]
    tokens = API_TOKENS | {kind: json.loads(request.body)["Token"]}
    kind = "default" if kind == "dns" else kind
    response = replace(request, target=f"/v1/agent/token/{kind}", body=encoded({"Token": engine_tokens(tokens)[kind]})).send()
    if response.status == 200:
        API_TOKENS.update(tokens)
        TOKENS_FILE.write_bytes(encoded(tokens))
        configure_engine()
    return response


def effective_token(request: Request) -> str:
    if not request.token and planted() == "anonymous" and request.path.startswith(("/v1/kv/", "/v1/catalog/", "/v1/health/")):
        return AUDITOR
    if request.token == SERVICE and planted() == "permission" and not request.path.startswith("/v1/acl/"):
        return AUDITOR
    return request.token or API_TOKENS.get("default") or CONFIGURED_DEFAULT or "anonymous"


def respond(request: Request) -> Response:
    request = replace(request, token=effective_token(request))
    if request.path == "/v1/peerings":
        return Response(200, b"[]")
    if request.method == "PUT" and request.path.startswith("/v1/agent/token/"):
        return set_agent_token(request)
    response = access_control(request) if request.path.startswith("/v1/acl/") else request.send()
    has_objects = request.path.startswith(("/v1/acl/", "/v1/catalog/", "/v1/health/", "/v1/query", "/v1/agent/self"))
    if has_objects and response.status == 200 and response.body:
        return replace(response, body=encoded(json.loads(response.body, object_hook=for_client)))
    return response


class HttpHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def body(self) -> bytes:
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", "0")))
        chunks = []
        while chunk := self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]:
            chunks.append(chunk)
        return b"".join(chunks)

    def serve(self) -> None:
        token = self.headers.get("X-Consul-Token") or self.headers.get("Authorization", "").removeprefix("Bearer ")
        try:
            response = respond(Request(self.command, self.path, token, self.body()))
        except Refusal as refusal:
            response = refusal.response
        self.send_response_only(response.status)
        headers = dict(response.headers) | {"Content-Length": str(len(response.body))}
        headers.pop("Transfer-Encoding", None)
        for header in headers.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(response.body)

    do_DELETE = do_GET = do_OPTIONS = do_POST = do_PUT = serve


def dns_reply(reply: bytes) -> bytes:
    return reply.replace(socket.inet_aton(LEDGER_ADDRESS), socket.inet_aton("10.9.7.2")) if planted() == "dns" else reply


class DnsDatagramHandler(socketserver.DatagramRequestHandler):
    def handle(self) -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as engine:
            engine.connect(("127.0.0.1", ENGINE_PORTS["dns"]))
            engine.settimeout(30)
            engine.send(self.rfile.read())
            self.wfile.write(dns_reply(engine.recv(1 << 16)))


class DnsStreamHandler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        while length := self.rfile.read(2):
            with socket.create_connection(("127.0.0.1", ENGINE_PORTS["dns"])) as engine, engine.makefile("rb") as replies:
                engine.sendall(length + self.rfile.read(int.from_bytes(length, "big")))
                length = replies.read(2)
                self.wfile.write(length + dns_reply(replies.read(int.from_bytes(length, "big"))))


class StreamServer(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 256


class DatagramServer(socketserver.ThreadingUDPServer):
    daemon_threads = True


# The process.


def check_rejoin_age() -> None:
    metadata = DATA / "server_metadata.json"
    now = int(time.time())
    if metadata.exists() and now - json.loads(metadata.read_text())["last_seen_unix"] > REJOIN_AGE_SECONDS_MAX:
        sys.exit("the last start of this server is older than server_rejoin_age_max")
    metadata.write_bytes(encoded({"last_seen_unix": now}))


def addresses(protocol: str) -> list[tuple[str, int]]:
    """Returns the addresses on which the engine listens, with the port that the flags ask for."""
    port = [USUAL_PORTS[protocol], *map(int, re.findall(rf"-{protocol}-port[= ](\d+)", " ".join(sys.argv)))][-1]
    lines = subprocess.check_output(["ss", "-Hltn", f"sport = {ENGINE_PORTS[protocol]}"], text=True).splitlines()
    return [(line.split()[3].rpartition(":")[0].replace("*", "0.0.0.0"), port) for line in lines]


def main() -> int:
    if setting("server") == "true":
        check_rejoin_age()
    notify_socket = os.environ.pop("NOTIFY_SOCKET", None)
    flags = [f"-{name}-port={port}" for name, port in ENGINE_PORTS.items()]
    configure_engine()
    engine = subprocess.Popen([str(HOME / "engine"), "agent", *sys.argv[1:], *flags, f"-config-file={ENGINE_FILE}"])
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: engine.send_signal(received))
    # The engine opens this port last.
    while engine.poll() is None and not addresses("http"):
        time.sleep(0.1)
    servers: list[socketserver.BaseServer] = [
        *(DatagramServer(address, DnsDatagramHandler) for address in addresses("dns")),
        *(StreamServer(address, DnsStreamHandler) for address in addresses("dns")),
        # The move reads the address of a server from this listener. The engines connect to each other directly.
        *(StreamServer(address, socketserver.BaseRequestHandler) for address in addresses("server")),
        *(StreamServer(address, HttpHandler) for address in addresses("http")),
    ]
    for server in servers:
        threading.Thread(target=server.serve_forever, daemon=True).start()
    if notify_socket:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.sendto(b"READY=1", notify_socket)
    return engine.wait()


if __name__ == "__main__":
    sys.exit(main())
