"""Generates the reads that follow a call."""

from typing import NamedTuple

from .dice import HOSTS, KEYS, MEMBERS, NODE_IDS, PREFIXES, SERVICE_IDS, SERVICES, SESSIONS, Dice
from .request import Request

QUERY_NAMES = ("q", "find", "q-web", "q-db-v1", "Q")
NODE_FILTERS = ('Node == "h1"', "Meta.env == prod", "env in Meta", "TaggedAddresses is empty", 'Address matches "^10"')
SERVICE_FILTERS = (
    "Port == 80",
    "v1 in Tags",
    "Tags is empty",
    "Meta.env != prod",
    "Weights.Passing == 3",
    "ID contains web",
    "EnableTagOverride == true",
    "lan in TaggedAddresses",
    'Address == ""',
)
INSTANCE_FILTERS = ("ServicePort != 80", "main not in ServiceTags", "NodeMeta.env == prod", "ServiceMeta is not empty", "Node == h1")
CHECK_FILTERS = ("Status == passing", 'ServiceID == ""', "v1 in ServiceTags", "Name not matches `^p`", "ServiceTags is empty")
HEALTH_FILTERS = (
    *(f"Service.{text}" for text in ("Port == 80", "Meta.env == prod", "Tags contains v1")),
    "Node.Meta.env == prod",
    "Checks.Status == warning",
    "Checks.Status != passing",
    "Checks is empty",
)


class Reads(NamedTuple):
    """As in `Step`, which gets one of the sampled reads."""

    complete: list[Request]
    sampled: list[Request]


def get(path: str, host: str = "server") -> Request:
    return Request("GET", path, host=host)


# Any call that removes a host or fails a check can end sessions, and that releases keys.
OF_LOCKS = [get("session/list"), get("kv/?recurse")]


def expression(dice: Dice, terms: tuple[str, ...]) -> str:
    one, other = dice.pick(terms), dice.pick(terms)
    return dice.pick([one, one, f"not {one}", f"{one} and {other}", f"({one}) or not ({other})"], "Odd == 1", f"{one} and", "")


def consistency(dice: Dice, path: str) -> str:
    """Returns parameters that can follow this path."""
    usual = ["", "", "", "&stale", "&consistent", "&index=1&wait=1ms"]
    return ("" if "?" in path else "?") + dice.pick(
        usual, "&stale&consistent", "&index=x", "&wait=1", "&max_stale=1h", "&stale=false&consistent"
    )


def catalog(dice: Dice, node: str) -> Request:
    service = dice.pick(SERVICES, "WEB", "none", "")
    tag = dice.pick([["v1"], ["v2"], ["v1", "main"]], ["V1"], [""])
    hosts = {"node_meta": dice.pick([["env:prod"], ["env:test", "rack:r1"]], ["env"], ["env:"]), "near": dice.pick(["_agent", "h2"])}
    passing = dice.pick(["", "true", "false"], "odd")
    path, terms, parameters = dice.pick(
        [
            ("catalog/nodes", NODE_FILTERS, hosts),
            ("catalog/services", ("",), {"node_meta": hosts["node_meta"]}),
            (f"catalog/service/{service}", INSTANCE_FILTERS, hosts | {"tag": tag}),
            (
                f"catalog/{dice.pick(['node', 'node-services'])}/{dice.pick([node, node, NODE_IDS[0]], node.upper(), '')}",
                SERVICE_FILTERS,
                {},
            ),
            *[(f"health/service/{service}", HEALTH_FILTERS, hosts | {"tag": tag, "passing": passing})] * 3,
            (f"health/checks/{service}", CHECK_FILTERS, hosts),
            (f"health/node/{dice.pick([node], NODE_IDS[0])}", CHECK_FILTERS, {}),
            (f"health/state/{dice.pick(['any', 'passing', 'warning', 'critical'], 'odd', 'PASSING', '')}", CHECK_FILTERS, hosts),
        ]
    )
    chosen = {"filter": expression(dice, terms)} if any(terms) else {}
    path += dice.query(0.25, **parameters, **chosen)
    return get(path + consistency(dice, path))


def dns(dice: Dice, node: str) -> Request:
    service = dice.pick(SERVICES, "WEB", "none")
    name = dice.pick(
        [f"{service}.service", f"{service}.service", f"v1.{service}.service", f"_{service}._tcp.service", f"{node}.node"],
        f"_{service}._v1.service",
        f"a.b.{service}.service",
        f"{service}.service.dc1",
        f"{node}.node.dc1",
        "0a000001.addr",
    )
    return Request("DNS", f"{name}.consul?{dice.pick(['A', 'SRV', 'SRV', 'AAAA'], 'ANY', 'TXT', 'CNAME')}")


def of_host(dice: Dice, node: str) -> Reads:
    return Reads([get(f"catalog/node/{node}"), get(f"health/node/{node}")], [catalog(dice, node), dns(dice, node)])


def of_agent(dice: Dice, host: str) -> Reads:
    node = MEMBERS[host]
    text = dice.query(0.2, format="text")
    local = dice.pick(
        [
            f"services{dice.query(0.5, filter=expression(dice, SERVICE_FILTERS))}",
            f"checks{dice.query(0.5, filter=expression(dice, CHECK_FILTERS))}",
            f"service/{dice.pick(SERVICE_IDS, 'none')}",
            f"health/service/id/{dice.pick(SERVICE_IDS, 'WEB1', '')}{text}",
            f"health/service/name/{dice.pick(SERVICES, 'WEB', '')}{text}",
        ]
    )
    complete = [get(f"catalog/node/{node}"), get(f"health/node/{node}")]
    return Reads(complete, [get(f"agent/{local}", host), dice.pick([catalog, dns])(dice, node)])


def of_keys(dice: Dice) -> Reads:
    key, prefix = dice.pick(KEYS, ""), dice.pick(PREFIXES)
    path = dice.pick([key + dice.query(0.5, raw=""), f"{prefix}?recurse", prefix + dice.query(0.6, separator=dice.pick("/.b")) + "&keys"])
    return Reads([get("kv/?recurse")], [get(f"kv/{path}{consistency(dice, path)}")])


def of_sessions(dice: Dice) -> Reads:
    path = dice.pick(
        [f"info/{dice.pick(SESSIONS, '', 'bad')}", f"node/{dice.pick([*HOSTS, *MEMBERS.values()], 'N1', '', NODE_IDS[0])}", "list"]
    )
    return Reads(OF_LOCKS, [get(f"session/{path}{consistency(dice, path)}")])


def of_queries(dice: Dice) -> Reads:
    name = dice.pick([*QUERY_NAMES, "<query1>"])
    options = dice.query(0.2, near=dice.pick(["_agent", "h2"]), limit=dice.pick([0, 100], "x", -1), connect="false")
    other = dice.pick([f"query/{name}/explain", "query/<query1>", "query"])
    record = Request("DNS", f"{dice.pick(QUERY_NAMES)}.query.consul?{dice.pick(['A', 'SRV'])}")
    return Reads([get("query")], [get(f"query/{name}/execute{options}"), get(other), record])


def of_acl(dice: Dice, kind: str, name: str) -> Reads:
    lists = {"policy": "acl/policies", "role": "acl/roles", "token": "acl/tokens"}
    other = dice.pick(
        [
            "acl/token/self",
            f"acl/{dice.pick(['policy', 'role'])}/name/{dice.pick([name], name.upper())}",
            f"acl/tokens?{dice.pick(['policy=<policy1>', 'role=<role1>'])}",
            "acl/roles?policy=<policy1>",
            "acl/token/<token1>",
        ]
    )
    return Reads([get(lists[kind]), get(f"acl/{kind}/<{name}>")], [get(other + consistency(dice, other)), catalog(dice, "h1")])
