"""Generates the calls that may change the state, each with the reads that it can affect."""

import base64
from collections.abc import Callable
from dataclasses import replace

from . import reads
from .dice import ADDRESSES, CHECK_IDS, HOSTS, KEYS, MEMBERS, NODE_IDS, PREFIXES, SERVICE_IDS, SERVICES, SESSIONS, STATUSES, Dice
from .request import Json, Request, Step

STEPS_PER_SEQUENCE = 40
AGENT_CHECK_IDS = (*CHECK_IDS, "service:web", "service:web1", "service:db", "service:web:1")
CHANGES_OF_HEALTH = ("catalog/", "agent/", "txn")
# No index is this small.
STALE_INDEX = 1

Call = tuple[Request, reads.Reads]


def instance(dice: Dice) -> dict[str, Json]:
    """Returns the members that services have in the catalog and on an agent."""
    tagged = {dice.pick(["lan", "wan", "lan_ipv4", "lan_ipv6"]): {"Address": dice.pick(["10.0.1.1", "fd00::2"]), "Port": 81}}
    weights = dice.pick([(3, 1), (5, 0), (1, 1)], (0, 0), (0, 1), (70000, 1), (1, -1))
    return (
        dice.some(0.6, ID=dice.pick(SERVICE_IDS, ""), Port=dice.pick([80, 443, 0], 70000), Tags=dice.tags())
        | dice.some(0.3, Address=dice.pick(ADDRESSES, "", "0.0.0.0"), Meta=dice.meta())
        | dice.some(
            0.15, TaggedAddresses=tagged, EnableTagOverride=dice.chance(0.5), Weights={"Passing": weights[0], "Warning": weights[1]}
        )
    )


def catalog_host(dice: Dice, node: str, meta: str) -> dict[str, Json]:
    return (
        {"Node": node}
        | dice.some(0.97, Address=dice.pick(ADDRESSES))
        | dice.some(0.4, **{meta: dice.meta()})
        | dice.some(
            0.12,
            ID=dice.pick(NODE_IDS, "", "bad"),
            Datacenter=dice.pick(["dc1"], "dc2"),
            TaggedAddresses=dice.pick([{"wan": "192.0.2.1"}, {"lan": "10.0.2.1", "lan_ipv6": "fd00::3"}, {}]),
        )
    )


def catalog_service(dice: Dice) -> dict[str, Json]:
    return {"Service": dice.pick(SERVICES, "", "Web")} | instance(dice)


def catalog_check(dice: Dice, node: str, service_id: str) -> dict[str, Json]:
    definition = dice.some(
        0.4,
        HTTP="http://localhost/",
        Method="POST",
        Header={"A": ["b"]},
        Body="b",
        TLSSkipVerify=True,
        TCP="localhost:1",
        Interval="10s",
        Timeout="1500ms",
        DeregisterCriticalServiceAfter="90m",
    )
    return (
        dice.some(0.85, CheckID=dice.pick(CHECK_IDS, "PING"), Name=dice.pick(CHECK_IDS), Status=dice.pick(STATUSES, "", "odd"))
        | dice.some(0.5, ServiceID=service_id, Node=dice.pick([node], "h3"))
        | dice.some(0.15, Notes="note", Output=dice.pick(["up", "down"]), Definition=definition)
    )


def catalog_register(dice: Dice, _host: str) -> Call:
    node, service = dice.pick(HOSTS, "", "H1"), catalog_service(dice)
    service_id = dice.pick([service.get("ID") or service["Service"]], *SERVICE_IDS)
    checks = [catalog_check(dice, node, service_id) for _ in range(3)]
    body = (
        catalog_host(dice, node, "NodeMeta")
        | dice.some(0.8, Service=service)
        | dice.some(0.25, Check=checks[0], Checks=checks[1:])
        | dice.some(0.15, SkipNodeUpdate=dice.chance(0.8))
    )
    return Request("PUT", "catalog/register", body), reads.of_host(dice, node or "h1")


def catalog_deregister(dice: Dice, _host: str) -> Call:
    node = dice.pick(HOSTS, "", "H1")
    body = (
        {"Node": node}
        | dice.some(0.5, ServiceID=dice.pick(SERVICE_IDS, "WEB1"), CheckID=dice.pick(CHECK_IDS, "PING"))
        | dice.some(0.1, Datacenter=dice.pick(["dc1"], "dc2"))
    )
    return Request("PUT", "catalog/deregister", body), reads.of_host(dice, node or "h1")


def agent_check(dice: Dice) -> dict[str, Json]:
    """Returns a check that only calls change, or an invalid one."""
    kind = dice.pick([{"TTL": "100h"}], {}, {"TTL": "0s"}, {"TTL": "soon"}, {"TTL": "100h", "Interval": "1h"}, {"TCP": "localhost:1"})
    return (
        kind
        | dice.some(0.5, Status=dice.pick(STATUSES, "", "odd"))
        | dice.some(0.12, Notes="note", DeregisterCriticalServiceAfter="100h", SuccessBeforePassing=2, FailuresBeforeCritical=2)
    )


def agent_register(dice: Dice, host: str) -> Call:
    checks = [agent_check(dice) | dice.some(0.2, CheckID=dice.pick(CHECK_IDS), Name="named") for _ in range(3)]
    body = (
        {"Name": dice.pick(SERVICES, "")}
        | instance(dice)
        | dice.some(0.5, Check=checks[0])
        | dice.some(0.25, Checks=checks[1 : dice.pick([1, 2, 3])])
    )
    query = dice.query(0.3, replace_existing_checks=dice.pick(["true", ""], "false"))
    return Request("PUT", f"agent/service/register{query}", body), reads.of_agent(dice, host)


def agent_register_check(dice: Dice, host: str) -> Call:
    body = (
        {"Name": dice.pick(CHECK_IDS, "")}
        | agent_check(dice)
        | dice.some(0.5, ID=dice.pick(CHECK_IDS, "service:web"), ServiceID=dice.pick(SERVICE_IDS))
    )
    return Request("PUT", "agent/check/register", body), reads.of_agent(dice, host)


def agent_report(dice: Dice, host: str) -> Call:
    check, output = dice.pick(AGENT_CHECK_IDS, "_node_maintenance"), dice.pick(["up", "down"], "x" * 5000)
    verb = dice.pick(["pass", "pass", "warn", "fail", "update"])
    body = dice.some(0.9, Status=dice.pick(STATUSES, "odd"), Output=output) if verb == "update" else None
    query = "" if verb == "update" else dice.query(0.5, note=output[:10])
    return Request("PUT", f"agent/check/{verb}/{check}{query}", body), reads.of_agent(dice, host)


def agent_deregister(dice: Dice, host: str) -> Call:
    path = dice.pick(
        [f"service/deregister/{dice.pick(SERVICE_IDS, '')}", f"check/deregister/{dice.pick(AGENT_CHECK_IDS, '_node_maintenance', '')}"]
    )
    return Request("PUT", f"agent/{path}"), reads.of_agent(dice, host)


def agent_maintenance(dice: Dice, host: str) -> Call:
    path = dice.pick(["maintenance", *[f"service/maintenance/{dice.pick(SERVICE_IDS, '')}"] * 2])
    query = f"{dice.query(0.5, reason=dice.pick(['disk', 'upgrade']))}&enable={dice.pick(['true', 'false'], '1', 'F', '', 'yes')}"
    return Request("PUT", f"agent/{path}{query}"), reads.of_agent(dice, host)


def session_create(dice: Dice, _host: str) -> Call:
    check_ids = dice.pick([[], [], ["serfHealth"], [dice.pick(AGENT_CHECK_IDS)], [dice.pick(CHECK_IDS)]], ["ping", "ping"])
    checks: Json = dice.pick(
        [{}, {"Checks": check_ids}, {"NodeChecks": check_ids}, {"NodeChecks": [], "ServiceChecks": [{"ID": check} for check in check_ids]}],
        {"Checks": check_ids, "NodeChecks": ["serfHealth"]},
        {"ServiceChecks": [{"ID": "ping"}]},
        {"Checks": [], "NodeChecks": ["ping"]},
        {"Behaviour": "delete"},
    )
    # No delay or TTL ends during a sequence.
    body = (
        {"LockDelay": dice.pick(["0s", "0s", "60s"], 0, 60, "2m", "-1s", "soon")}
        | checks
        | dice.some(
            0.35,
            Name="worker",
            Node=dice.pick([*HOSTS, "n1"], "H1"),
            Behavior=dice.pick(["release", "delete"], "", "keep"),
            TTL=dice.pick(["1h", "3600s"], "", "0s", "9s", "25h", "soon"),
        )
    )
    return Request("PUT", "session/create", body, binds=dice.pick(SESSIONS).strip("<>")), reads.of_sessions(dice)


def session_change(dice: Dice, _host: str) -> Call:
    path = f"session/{dice.pick(['destroy', 'renew'])}/{dice.pick(SESSIONS, '', 'bad')}"
    return Request("PUT", path), reads.of_sessions(dice)


def kv_put(dice: Dice, _host: str) -> Call:
    key, session = dice.pick(KEYS, ""), dice.pick(SESSIONS, "", "bad")
    condition = dice.pick(
        [
            "",
            f"cas={dice.pick([0, STALE_INDEX, f'<index:KV:{key}>'], 'x', '')}",
            f"acquire={session}",
            f"acquire={session}",
            f"release={session}",
        ],
        f"cas=0&acquire={session}",
    )
    query = dice.query(0.3, flags=dice.pick([0, 7, 2**64 - 1], -1, ""))
    return Request("PUT", f"kv/{key}{query}&{condition}", dice.pick([1, "two", None])), reads.of_keys(dice)


def kv_delete(dice: Dice, _host: str) -> Call:
    key = dice.pick(KEYS)
    path = dice.pick(
        [key, f"{key}?cas={dice.pick([0, STALE_INDEX, f'<index:KV:{key}>'], 'x')}", f"{dice.pick(PREFIXES)}?recurse"],
        "",
        f"{key}?recurse&cas=1",
        f"{dice.pick(PREFIXES)}?recurse={dice.pick(['false', 'odd'])}",
    )
    return Request("DELETE", f"kv/{path}"), reads.of_keys(dice)


def kv_operation(dice: Dice) -> Json:
    verb = dice.pick(
        [
            "set",
            "set",
            "set",
            "cas",
            "lock",
            "unlock",
            "get",
            "get-tree",
            "check-index",
            "check-session",
            "check-not-exists",
            "delete",
            "delete-tree",
            "delete-cas",
        ],
        "odd",
    )
    key = dice.pick(PREFIXES, "") if verb.endswith("tree") else dice.pick(KEYS, "")
    # Consul ignores a condition that does not belong to the verb. That ends the sequence, so it is rare.
    has_index = 0.8 if verb.endswith(("cas", "index")) else 0.02
    has_session = 0.8 if verb.endswith(("lock", "session")) else 0.02
    return {
        "KV": {"Verb": verb, "Key": key}
        | dice.some(0.5, Value=base64.b64encode(dice.pick([b"1", b"\xff", b""])).decode(), Flags=7)
        | dice.some(has_index, Index=dice.pick([f"<index:KV:{key}>"] * 3 + [STALE_INDEX]))
        | dice.some(has_session, Session=dice.pick(SESSIONS, "bad"))
    }


def catalog_operation(dice: Dice, node: str) -> Json:
    kind, verb = dice.pick(["Node", "Service", "Check"]), dice.pick(["set", "set", "set", "cas", "get", "delete", "delete-cas"])
    row = {
        "Node": catalog_host(dice, node, "Meta"),
        "Service": catalog_service(dice) | {"ID": dice.pick(SERVICE_IDS)},
        "Check": {"Node": node, "CheckID": "ping"} | catalog_check(dice, node, dice.pick(SERVICE_IDS)),
    }[kind]
    if row.get("ServiceID"):
        row |= dice.some(0.5, ServiceName=dice.pick(SERVICES))
    if (kind, verb) == ("Node", "get") and dice.chance(0.3):
        row = {"ID": dice.pick(NODE_IDS)}
    index = f"<index:{kind}:{node}:{row.get('CheckID', row.get('ID', ''))}>"
    row |= dice.some(0.8 if verb.endswith("cas") else 0.04, ModifyIndex=dice.pick([index] * 3 + [STALE_INDEX]))
    return {kind: {"Verb": verb, kind: row} | ({"Node": node} if kind == "Service" else {})}


def txn_of_keys(dice: Dice, _host: str) -> Call:
    return Request("PUT", "txn", [kv_operation(dice) for _ in range(dice.pick([1, 2, 3], 0))]), reads.of_keys(dice)


def txn_of_catalog(dice: Dice, _host: str) -> Call:
    node = dice.pick(HOSTS, "H1")
    body = [catalog_operation(dice, node) for _ in range(dice.pick([1, 1, 2]))] + dice.pick([[]], [kv_operation(dice)])
    return Request("PUT", "txn", body), reads.of_host(dice, node)


def query_write(dice: Dice, _host: str) -> Call:
    is_template = dice.chance(0.3)
    names = ["${name.suffix}", "${match(1)}", "web"] if is_template else SERVICES
    tags = dice.pick([["v1"], ["!v1"], ["v1", "!main"], ["${match(2)}"] if is_template else ["V2"]])
    ignored = dice.pick([*AGENT_CHECK_IDS, *["service:${match(1)}"] * 6 * is_template])
    service = {"Service": dice.pick(names, "")} | dice.some(
        0.2,
        Tags=tags,
        OnlyPassing=True,
        IgnoreCheckIDs=[ignored],
        NodeMeta=dice.meta(),
        ServiceMeta=dice.meta(),
        Near=dice.pick(["_agent", "h1", "_ip"]),
        Failover=dice.pick([{"NearestN": 2}, {"Datacenters": []}], {"NearestN": -1}),
    )
    body = (
        {"Name": dice.pick(["q-", "q"] if is_template else ["q", "find"], "", "Q"), "Service": service}
        | dice.some(0.3, DNS={"TTL": dice.pick(["10s", "1500ms"], "", "-1s", "soon")})
        | dice.some(0.02, Session="<session1>")
    )
    if is_template:
        body["Template"] = {"Type": dice.pick(["name_prefix_match"], "odd")} | dice.some(
            0.6, Regexp=dice.pick(["^q-([a-z]+)-?(.*)$"], "("), RemoveEmptyTags=True
        )
    query = dice.pick(["query1", "query2"])
    call = dice.pick(
        [Request("POST", "query", body, binds=query)] * 3
        + [Request("PUT", f"query/<{query}>", body), Request("DELETE", f"query/<{query}>")]
    )
    return call, reads.of_queries(dice)


def rules(dice: Dice) -> str:
    names = {"key": ["app/", "app/b", ""], "service": ["web", "db", ""], "node": ["h1", "n", ""], "session": ["n1", ""], "query": ["q", ""]}
    lines = [dice.pick(["", 'acl = "read"', 'operator = "read"'], "key {", 'key "" { policy = "all" }', 'service "" { policy = "list" }')]
    for kind, values in names.items():
        for _ in range(dice.pick([0, 1, 1, 2])):
            level = dice.pick(["read", "write", "write", "deny"])
            lines.append(f'{kind}{dice.pick(["_prefix", "_prefix", ""])} "{dice.pick(values)}" {{ policy = "{level}" }}')
    return "\n".join(lines)


def acl_body(dice: Dice, kind: str, name: str) -> dict[str, Json]:
    def links(kind: str) -> Json:
        return [dice.pick([{"Name": f"{kind}{n}"}, {"ID": f"<{kind}{n}>"}], {}) for n in dice.pick(["1", "1", "2", "12"], "", "11")]

    datacenters = dice.some(0.2, Datacenters=dice.pick([["dc1"], ["dc2"], []]))
    body = dice.some(0.3, Description=dice.pick(["one", "two"]))
    if kind != "token":
        body["Name"] = dice.pick([name], f"{kind}1", name.upper(), "", "a b")
    if kind == "policy":
        return body | datacenters | dice.some(0.95, Rules=rules(dice))
    body |= dice.some(0.6, Policies=links("policy")) | dice.some(
        0.2,
        ServiceIdentities=[{"ServiceName": dice.pick(SERVICES, "", "Web")} | datacenters] * dice.pick([1], 2),
        NodeIdentities=[{"NodeName": dice.pick(HOSTS, ""), "Datacenter": dice.pick(["dc1"], "dc2", "")}] * dice.pick([1], 2),
    )
    if kind == "token":
        body |= dice.some(0.25, Roles=links("role")) | dice.some(0.08, Local=True, ExpirationTTL=dice.pick(["1h"], "1s", "-1h"))
    return body


def acl_write(dice: Dice, _host: str) -> Call:
    kind = dice.pick(["policy", "policy", "role", "token", "token"])
    name = f"{kind}{dice.pick('112')}"
    body, path = acl_body(dice, kind, name), f"acl/{kind}/<{name}>"
    calls = [Request("PUT", f"acl/{kind}", body, binds=name)] * 4 + [Request("PUT", path, body)] * 2 + [Request("DELETE", path)]
    if kind == "token":
        calls.append(Request("PUT", f"{path}/clone", dice.some(0.5, Description="copy"), binds="token2"))
    return dice.pick(calls), reads.of_acl(dice, kind, name)


CATALOG = [catalog_register] * 4 + [catalog_deregister, txn_of_catalog, txn_of_catalog]
AGENT = [agent_register] * 3 + [agent_register_check, agent_report, agent_report, agent_deregister, agent_maintenance]
LOCKS = [session_create] * 2 + [session_change, kv_put, kv_put, kv_put, kv_delete, txn_of_keys, txn_of_keys]
# A sequence keeps to a few kinds of calls, so that they build on each other.
MIXES: list[list[Callable[[Dice, str], Call]]] = [
    [*CATALOG],
    [*AGENT],
    [*LOCKS],
    [*CATALOG, *LOCKS],
    [*AGENT, *LOCKS],
    [*CATALOG, *AGENT, *[query_write] * 6],
    [*CATALOG, *LOCKS, query_write, *[acl_write] * 16],
]


def sequence(seed: str) -> list[Step]:
    dice = Dice(seed)
    mix, usual_host = dice.pick(MIXES), dice.pick(list(MEMBERS))
    # An agent of Consul writes to the catalog with the token of the registration, so calls of agents never get a token that changes.
    tokens = ["root", "root", "token1"] if acl_write in mix else ["root"] * 8 + ["web"]
    steps = []
    for _ in range(STEPS_PER_SEQUENCE):
        host = dice.pick([usual_host], *MEMBERS)
        call, affected = dice.pick(mix)(dice, host)
        token = dice.pick(["root"] if call.path.startswith("acl/") else tokens, "web", "anonymous", "unknown")
        complete = affected.complete + (reads.OF_LOCKS if session_create in mix and call.path.startswith(CHANGES_OF_HEALTH) else [])
        read = dice.pick(affected.sampled)
        read_host = host if read.path.startswith("agent/") else dice.pick(list(MEMBERS))
        sampled = replace(read, host=read_host, token=dice.pick(tokens, "anonymous"))
        steps.append(Step(replace(call, host=host, token=token), tuple(dict.fromkeys(complete)), sampled))
    return steps
