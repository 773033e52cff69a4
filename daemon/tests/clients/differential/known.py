"""The differences that the manual names. Each has a phrase from its row in the manual, and a condition that is as narrow as possible."""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from frame.cluster import ROOT

from .compare import ABSENT, Difference

MANUAL = ROOT / "daemon/docs"
# Each row of this section needs a condition. The other sections also have differences that no generated call meets.
OWN_SECTION = "Differences from Consul"
# Clients look for these texts.
MATCHED_ERRORS = (
    "invalid session",
    "Invalid Session TTL",
    "Permission denied",
    "ACL not found",
    "Missing check",
    "is in critical state",
    "Missing node registration",
    "index is stale",
    "Session id",
    "No path to datacenter",
)
# Texts of the errors that only Konsul returns, and of those that only Consul returns.
STRICTER = ("Invalid port", "Invalid check status: 'odd'", "Bad limit", "Invalid warning -1", "TTL must be > 0", 'Selector "Odd"')
LAXER = (
    "must be a valid ipv",
    "Invalid Service Meta",
    "cannot toggle local mode",
    "only be resolved up by name",
    "Invalid prepared query: Couldn't load metadata",
    "has an invalid name",
    "datacenters on a local token",
)
READ_ONLY = "builtin/global-read-only"
WRONG_FAMILY = '"lan_ipv4": {"Address": "fd|"lan_ipv6": {"Address": "10'

Condition = Callable[[Difference], object]


@dataclass(frozen=True)
class Known:
    section: str
    phrase: str
    matches: Condition
    # Whether the states may differ from now on, which ends the sequence.
    changes_state: bool


ALL: list[Known] = []


def known(phrase: str, section: str = OWN_SECTION, changes_state: bool = False) -> Callable[[Condition], None]:
    return lambda condition: ALL.append(Known(section, phrase, condition, changes_state))


def explanation(difference: Difference) -> Known | None:
    return next((one for one in ALL if one.matches(difference)), None)


def rows(heading: str) -> list[str]:
    """Returns the rows, or the items, of a section of the page of differences."""
    section = (MANUAL / "compatibility.md").read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"(?m)^(?:\| (?!Consul \||Consul 1.8 \|).*|- .*(?:\n  .*)*)", section)


def missing_in_manual() -> list[str]:
    """Returns the phrases that no row has, and the rows that no condition has."""
    phrases = [f"{one.section}: {one.phrase}" for one in ALL if not any(one.phrase in row for row in rows(one.section))]
    return phrases + [row for row in rows(OWN_SECTION) if not any(one.phrase in row for one in ALL)]


def asks(d: Difference, pattern: str) -> bool:
    return bool(re.match(pattern, d.request.path))


def after(d: Difference, pattern: str) -> bool:
    """Returns whether the call of this step matches."""
    return bool(re.search(pattern, str(d.calls[-1])))


def ever(d: Difference, pattern: str) -> bool:
    return any(re.search(pattern, str(call)) for call in d.calls)


def this_step(d: Difference) -> str:
    return f"step {len(d.steps)}"


def statuses(d: Difference) -> tuple[int, int] | None:
    return (d.consul.status, d.konsul.status) if d.where == "status" else None


def is_refused(d: Difference) -> bool:
    return min(d.consul.status, d.konsul.status) >= 400


def texts(d: Difference) -> tuple[str, str]:
    return json.dumps(d.consul.body), json.dumps(d.konsul.body)


# As in newer versions


@known("Responses lack newer fields")
def newer_fields(d: Difference) -> object:
    if asks(d, "acl/policies") and d.where == "body#elements":
        return {policy["Name"] for policy in d.in_konsul} ^ {policy["Name"] for policy in d.in_consul} == {READ_ONLY}
    is_of_check = d.where.endswith((".Interval", ".Timeout")) and "CheckID" in d.row
    is_of_service = d.where.endswith(".Datacenter") and asks(d, "agent/(service|health)")
    return d.in_consul == ABSENT and (is_of_check or is_of_service or d.where == "body[].SecretID" and asks(d, "acl/tokens"))


@known("A missing policy")
def missing_policy(d: Difference) -> object:
    if d.where == "header.content-type":
        return d.konsul.status == 404 and asks(d, "acl/role/") and d.in_consul == ABSENT
    return statuses(d) == (403, 404) and asks(d, "acl/policy/") and d.in_konsul.endswith("ACL not found")


@known("a session that is not a UUID")
def invalid_session(d: Difference) -> object:
    return statuses(d) in ((500, 200), (500, 403), (500, 404)) and asks(d, "session/(info|renew|destroy)/") and "UUID" in d.in_consul


@known("has to be in lower case")
def case_of_state(d: Difference) -> object:
    is_text = d.where in ("body", "header.content-type") and d.konsul.status == 404 and asks(d, "agent/health/service/id/.*format=text")
    return is_text or asks(d, "health/state/PASSING") and (d.in_consul == [] or statuses(d) == (200, 500))


@known("at most 24 hours", changes_state=True)
def long_lifetime(d: Difference) -> object:
    return statuses(d) == (500, 200) and asks(d, "acl/token") and "cannot be more than" in d.in_consul


@known("whether a hidden service")
def hidden_object(d: Difference) -> object:
    if d.request.token == "root":
        return False
    if asks(d, "catalog/services.*node-meta="):
        has_fewer_tags = d.where.endswith("#elements") and set(d.in_konsul) < set(d.in_consul)
        return d.where.startswith("body.") and (d.in_konsul == ABSENT or has_fewer_tags)
    is_by_id = asks(d, r"agent/(service|check)/(deregister|pass|warn|fail|update)/|session/(renew|destroy)/")
    is_host_alone = asks(d, "catalog/register") and not after(d, '"Service"|"Checks?"')
    return (is_by_id or is_host_alone) and statuses(d) == (200, 403) and d.request.token != "web"


# Parameters that Consul ignores


def operations(d: Difference) -> list[tuple[str, dict[str, Any]]]:
    """Returns the kind and the fields of each operation, if this is the response to a transaction."""
    return [member for element in d.request.body for member in element.items()] if d.request.path == "txn" else []


@known("the output and definitions of checks", section="Access control")
def details_of_checks(d: Difference) -> object:
    return d.request.token == "anonymous" and re.search(r"\.(Output|Definition)\b", d.where) and d.in_konsul in ("", ABSENT)


@known("Listing sessions or events", section="Access control")
def anonymous_list(d: Difference) -> object:
    return d.request.token == "anonymous" and asks(d, "session/(info|list|node)|event/list") and statuses(d) == (200, 403)


@known("sets a flag", changes_state=True)
def false_flag(d: Difference) -> object:
    is_of_deletion = after(d, r"DELETE kv/.*recurse=(false|odd)")
    return is_of_deletion or "stale=false&consistent" in d.request.path and "conflicting semantics" in texts(d)[0]


@known("`enable` without a value", changes_state=True)
def bare_enable(d: Difference) -> object:
    return d.consul.status == 400 and d.consul.body == 'Invalid value for enable: ""'


@known("without a `Key`", changes_state=True)
def tree_without_key(d: Difference) -> object:
    is_empty_tree = any(op["Verb"].endswith("tree") and not op["Key"] for kind, op in operations(d) if kind == "KV")
    return is_empty_tree and "Must provide key" in texts(d)[1]


@known("`set` and `delete` ignore", changes_state=True)
def index_as_condition(d: Difference) -> object:
    with_index = [op["Verb"] for kind, op in operations(d) if "Index" in op or "ModifyIndex" in op.get(kind, {})]
    is_conditional = "set" in with_index or "delete" in with_index
    return is_conditional and "index is stale" in texts(d)[1]


@known("that it does not check", changes_state=True)
def unused_condition(d: Difference) -> object:
    return operations(d) and "does not check" in texts(d)[1]


@known("unknown fields of a session", changes_state=True)
def unknown_field_of_session(d: Difference) -> object:
    return asks(d, "session/create") and d.konsul.status == 400 and "Behaviour" in d.konsul.body


@known("drops the checks", changes_state=True)
def checks_of_session(d: Difference) -> object:
    return after(d, r'session/create .*"Checks": \[\], "NodeChecks": \["ping"\]')


@known("an unknown state")
def unknown_state(d: Difference) -> object:
    return asks(d, "health/state/odd") and d.konsul.status == 400


@known("finds no checks or sessions")
def host_by_id(d: Difference) -> object:
    return asks(d, r"(health|session)/node/\w{8}-") and (d.in_consul == [] or statuses(d) == (200, 500))


# Errors


@known("words some errors differently")
def wording(d: Difference) -> object:
    is_error = is_refused(d) and (d.where.endswith("Errors[].What") or d.where == "body" and isinstance(d.in_consul, str))
    return is_error and all(text in d.in_konsul for text in MATCHED_ERRORS if text in d.in_consul)


@known("several mistakes")
def precedence(d: Difference) -> object:
    if not is_refused(d):
        # The key has a lock delay, and the session is unknown.
        return statuses(d) == (200, 500) and d.consul.body is False and "invalid session" in d.in_konsul
    if d.request.path == "txn" and d.where != "status":
        is_other_error = d.where == "body.Errors#elements" or d.where == "body.Errors[].What" and "Permission denied" in d.in_consul
        return is_other_error and re.search("Permission denied|Must provide|unknown|[Ii]nvalid|Bad", "".join(texts(d)))
    if statuses(d) == (400, 500):
        return "No path to datacenter" in d.in_konsul
    if statuses(d) == (500, 400):
        return "boolean expression" in d.in_consul and "value for passing" in d.in_konsul
    return statuses(d) in ((403, 400), (403, 500), (400, 403), (500, 403), (403, 404), (403, 409), (404, 403))


@known("Errors have no reliable")
def headers_of_errors(d: Difference) -> object:
    return d.where.startswith("header.x-consul-") and is_refused(d) and not (d.consul.status == 404 and asks(d, "kv/"))


@known("Updating an unknown check", "Services and checks")
def unknown_check(d: Difference) -> object:
    return statuses(d) == (500, 404) and asks(d, "agent/check/(pass|warn|fail|update)/") and "Unknown check" in d.in_consul


@known("an unknown service or check")
def unknown_id(d: Difference) -> object:
    return (
        statuses(d) in ((500, 200), (500, 404))
        and asks(d, r"agent/\w+/(deregister|maintenance)/")
        and re.search("Unknown (check|service)", d.in_consul)
    )


@known("a name passed instead of an id", "Services and checks")
def name_as_id(d: Difference) -> object:
    return statuses(d) == (200, 404) and asks(d, r"agent/\w+/deregister/") and "It is the name of" in d.in_konsul


@known("Status 400 for a missing id")
def bad_request(d: Difference) -> object:
    return statuses(d) == (500, 400) and re.search("Missing service(ID| Name)|Invalid nearestn", d.in_konsul)


@known("a port above 65535", changes_state=True)
def stricter(d: Difference) -> object:
    return d.where == "status" and re.search("|".join(STRICTER), d.in_konsul)


@known("a tagged address of the wrong family", changes_state=True)
def laxer(d: Difference) -> object:
    return d.konsul.status == 200 and d.where == "status" and re.search("|".join(LAXER), d.in_consul)


@known("invalid weights", changes_state=True)
def weights(d: Difference) -> object:
    is_of_catalog = after(d, '(catalog/register|txn) .*"Weights": {"Passing": (0, "Warning": 1|70000)')
    return is_of_catalog and "Service" in d.row and re.search(r"\.(Weights\.Passing|ModifyIndex)$", d.where)


@known("negative `LockDelay`")
def lock_delay(d: Difference) -> object:
    return d.where.endswith(".LockDelay") and d.in_consul < 0 == d.in_konsul


@known("a query that is bound to a session", changes_state=True)
def query_of_session(d: Difference) -> object:
    return d.where in ("status", "body") and "cannot be bound to a session" in str(d.in_konsul)


@known("the id of an unknown query")
def unknown_query(d: Difference) -> object:
    return d.konsul.status == 404 and d.where == "status" and asks(d, r"query/<\w+>/") and ever(d, '{"Name": "", .*"Template"')


# The form of responses


@known("no defined order")
def order(d: Difference) -> object:
    return d.where.endswith("#order") and asks(d, r"(acl/(tokens|roles|policies)|query|session/(list|node)|agent/health|catalog/services)")


@known("`?passing` changes the order")
def order_of_passing(d: Difference) -> object:
    return d.where == "body#order" and asks(d, r"health/service/.*passing=(true|&|$)")


@known("no network coordinates", "Services and checks")
def near(d: Difference) -> object:
    return d.where == "body#order" and "near=" in d.request.path


@known("an empty list or map")
def null(d: Difference) -> object:
    if d.in_consul in ([], "") and asks(d, "acl/polic|query/.*/explain"):
        return d.in_konsul in (None, ABSENT)
    return d.in_consul is None and d.in_konsul in ({}, [], ABSENT)


@known("whether that changes `ModifyIndex`", changes_state=True)
def null_or_empty(d: Difference) -> object:
    is_one_rewritten = d.where.endswith(".ModifyIndex") and this_step(d) in (d.in_consul, d.in_konsul)
    is_host_or_service = "Address" in d.row and d.row["CreateIndex"] != this_step(d)
    # A real change would also be a difference in the member that has changed.
    return is_one_rewritten and is_host_or_service and ever(d, r'(Meta|Addresses)": {}|"Tags": \[\]')


@known("`konsul-version`")
def members(d: Difference) -> object:
    if d.request.method == "DNS":
        return d.where.endswith("#elements") and set(d.in_consul) == {record for record in d.in_konsul if "konsul-version=" not in record}
    return d.where.endswith("Meta.konsul-version") or d.row.get("ID") == "consul" and re.search(r"\.(Port|Meta\.\w+)$", d.where)


@known("indexes of the catalog")
def indexes_on_agent(d: Difference) -> object:
    return asks(d, "agent/checks") and d.where.endswith("Index") and d.in_consul == "none"


# Keys


@known("`LockIndex` never decreases", "Locks")
def lock_index(d: Difference) -> object:
    return d.where.endswith(".LockIndex") and d.in_konsul > d.in_consul


@known("sets its `LockIndex` to 0", "Locks", changes_state=True)
def lock_index_reset(d: Difference) -> object:
    if d.where in ("status", "body.Errors#elements") and asks(d, "txn"):
        # The reset has changed the index, which a later operation compares.
        is_stale = re.search("index is stale|failed index check", texts(d)[0])
        return is_stale and after(d, r'"Verb": "(?:set|cas)", "Key": ("[^"]*").*"Key": \1') and ever(d, 'acquire=|"lock"')
    is_reset = d.row.get("LockIndex") == 0 and d.in_consul == this_step(d)
    return is_reset and d.where.endswith(".ModifyIndex") and ever(d, 'acquire=|"lock"')


# Services and checks


@known("keeps the old name and tags", changes_state=True)
def tags_of_checks(d: Difference) -> object:
    if statuses(d) == (200, 409):
        return re.search("check .* index is stale", d.in_konsul) and after(
            d, '"Service": {"Verb": "(set|cas)".*"Check": {"Verb": "[a-z-]*cas"'
        )
    # Konsul also writes the check if the tags change between null and an empty list.
    is_rewritten = d.where.endswith(".ModifyIndex") and d.in_konsul == this_step(d) != d.in_consul
    is_of_check = "CheckID" in d.row and d.row["ServiceID"] and after(d, 'agent/service/register|"Service": ')
    return is_of_check and (is_rewritten or re.search(r"\.Service(Name|Tags)", d.where))


@known("ends its maintenance", changes_state=True)
def maintenance(d: Difference) -> object:
    if not (d.where == "body#elements" and asks(d, "health/node/") and after(d, "replace-existing-checks")):
        return False
    in_consul, in_konsul = ({check["CheckID"] for check in checks} for checks in (d.in_consul, d.in_konsul))
    return in_consul < in_konsul and all(name.startswith("_service_maintenance:") for name in in_konsul - in_consul)


@known("new output alone", changes_state=True)
def output(d: Difference) -> object:
    # If the status has changed, both have written the check.
    is_unchanged = d.row.get("Type") == "ttl" and d.row["ModifyIndex"] != this_step(d)
    return is_unchanged and d.where.endswith((".Output", ".ModifyIndex")) and after(d, "agent/check/(pass|warn|fail|update)/")


@known("takes the check of another service", changes_state=True)
def moved_check(d: Difference) -> object:
    is_refusal = d.where in ("status", "body.Errors#elements", "body.Errors[].What")
    return is_refusal and re.search("already belongs to|two checks have the id", texts(d)[1])


@known("the checks that it no longer names", changes_state=True)
def replaced_checks(d: Difference) -> object:
    if not (d.where == "body#elements" and asks(d, "health/node/") and after(d, 'agent/service/register.*"TTL"')):
        return False
    service = d.calls[-1].body
    kept = {check["CheckID"] for check in d.in_konsul}
    owners = {check["ServiceID"] for check in d.in_consul if check["CheckID"] not in kept}
    return owners == {service.get("ID") or service["Name"]}


@known("any text as an address", changes_state=True)
def unusable_definition(d: Difference) -> object:
    return statuses(d) == (200, 400) and re.search("neither an IP address|is given twice", d.in_konsul)


@known("TTL check that is registered again", changes_state=True)
def registered_again(d: Difference) -> object:
    is_old = d.row.get("Type") == "ttl" and d.row["CreateIndex"] != this_step(d)
    is_registered = after(d, "agent/check/register") or after(d, "agent/service/register") and ever(d, '"CheckID"|"ID": "service:')
    return is_old and is_registered and d.where.endswith((".Status", ".Output", ".ModifyIndex"))


@known("gets another id", changes_state=True)
def new_id(d: Difference) -> object:
    return d.where.endswith("Node.CreateIndex") and after(d, r'"ID": "\d{8}-')


@known("any `Datacenter`", changes_state=True)
def datacenter_in_txn(d: Difference) -> object:
    return asks(d, "txn") and d.where.endswith("Node.Datacenter") and d.in_consul == "dc2"


@known("drops `TaggedAddresses`", changes_state=True)
def tagged_addresses_in_txn(d: Difference) -> object:
    return asks(d, "txn") and d.where.endswith("Service.TaggedAddresses") and d.in_consul == ABSENT


@known("by its `ID`", changes_state=True)
def node_by_id(d: Difference) -> object:
    has_both = after(d, '"Node": {"Verb": "get", "Node": {"Node"(?:(?!"Verb").)*"ID": "[^"]')
    return asks(d, "txn") and (has_both or after(d, '"Node": {"Verb": "(?!get).*"Verb": "get", "Node": {"ID"'))


@known("`cas` of a check", changes_state=True)
def cas_of_check(d: Difference) -> object:
    return (
        asks(d, "txn")
        and after(d, '"Check": {"Verb": "cas"')
        and re.search("Missing (node|service) registration", texts(d)[1])
        and d.where in ("status", "body.Errors#elements")
    )


@known("case-insensitive", "Services and checks")
def case_on_agent(d: Difference) -> object:
    if d.where.endswith(".Node") and isinstance(d.in_consul, str):
        return d.in_consul.lower() == str(d.in_konsul).lower()
    if d.where == "body#elements" and asks(d, r"catalog/service/.*Node\+%3D%3D\+h1"):
        return ever(d, '"H1"') and ever(d, '"h1"')
    if asks(d, "query/Q/"):
        return d.where.endswith(".Service") and d.in_consul == "Q"
    return asks(d, r"agent/health/service/\w+/WEB") and d.consul.status == 404


@known("case-insensitive", "Services and checks", changes_state=True)
def case_of_service_id(d: Difference) -> object:
    is_unknown = statuses(d) == (500, 200) and re.search("Unknown service '[Ww]eb' for check", d.in_consul)
    return is_unknown and asks(d, "catalog/register") and ever(d, '"Service(ID)?": "Web"')


# Access control


@known("Names of policies and roles", changes_state=True)
def case_of_names(d: Difference) -> object:
    return d.where == "status" and asks(d, "acl/") and (ever(d, "POLICY|ROLE") or asks(d, ".*/name/(POLICY|ROLE)"))


@known("Rules for hosts, services", changes_state=True)
def case_in_rules(d: Difference) -> object:
    if d.request.token == "root" or not (ever(d, '"(H1|Web|Q)"') or asks(d, ".*/(H1|N1|WEB|Q)")):
        return False
    is_hidden = d.in_consul in (ABSENT, None) or d.where.endswith("#elements") and len(d.in_consul) < len(d.in_konsul)
    # Without the permission for the host, a deregistration looks for the service or the check.
    is_denied = re.search("Permission denied|Unknown (service|check) '", texts(d)[0])
    is_allowed = d.konsul.status == 200 or asks(d, "agent/health/") and d.konsul.status in (429, 503)
    return is_hidden or d.where == "status" and is_denied and is_allowed


@known("both names", changes_state=True)
def replaced_service(d: Difference) -> object:
    if statuses(d) == (200, 403) and asks(d, "agent/service/register|catalog/register"):
        return after(d, '"CheckID"|"Checks?": .*"Name"')
    is_denied = (statuses(d) == (200, 409) or d.where == "body.Errors[].What") and "Permission denied" in d.in_konsul
    return asks(d, "txn") and is_denied and d.request.token != "root" and after(d, '"(Service|Check)": {"Verb"')


@known("for the id of a service")
def service_id_in_rules(d: Difference) -> object:
    if not (asks(d, "catalog/node/") and d.request.token != "root" and re.fullmatch(r"body\.Services\.\w+", d.where)):
        return False
    service = d.in_konsul if d.in_consul == ABSENT else d.in_consul
    return service["ID"] != service["Service"]


@known("with a `separator`")
def shortened_key(d: Difference) -> object:
    is_list = statuses(d) in ((404, 200), (200, 404)) or d.where == "body#elements"
    return is_list and asks(d, "kv/.*separator=") and d.request.token != "root"


@known("all of them are denied", section="Access control")
def denied_list(d: Difference) -> object:
    is_empty = d.consul.status == 404 or d.consul.body == []
    return asks(d, "kv/") and is_empty and d.konsul.status == 403 and "'key:read' on the prefix" in texts(d)[1]


@known("all of them are denied", section="Access control", changes_state=True)
def denied_tree(d: Difference) -> object:
    return asks(d, "txn") and after(d, '"Verb": "get-tree"') and "'key:read' on the prefix" in texts(d)[1]


@known("a deleted policy or role")
def deleted_link(d: Difference) -> object:
    link = re.match(r"acl/\w+\?(policy|role)=(<\w+>)", d.request.path)
    return link and d.where == "body#elements" and d.in_konsul == [] and ever(d, f"DELETE acl/{link[1]}/{link[2]}")


@known("keeps a repeated identity", changes_state=True)
def repeated_identity(d: Difference) -> object:
    return d.where.endswith("Identities#elements") and d.in_konsul == d.in_consul * 2


@known("an update that changes nothing", changes_state=True)
def same_content(d: Difference) -> object:
    return asks(d, "acl/") and d.where.endswith(".ModifyIndex") and d.in_consul == this_step(d) and after(d, r"PUT acl/\w+/<")


@known("may not read has no result", changes_state=True)
def hidden_in_txn(d: Difference) -> object:
    is_read = asks(d, "txn") and d.request.token != "root" and after(d, '"Verb": "get"')
    return is_read and (statuses(d) == (409, 200) or d.where.endswith("#elements") and len(d.in_konsul) < len(d.in_consul))


@known("only by its creator", section="Access control", changes_state=True)
def session_of_other(d: Difference) -> object:
    return asks(d, "session/destroy/") and statuses(d) == (200, 403) and re.search("can end it|'key:write'", texts(d)[1])


@known("the stored service", changes_state=True)
def check_in_txn(d: Difference) -> object:
    return asks(d, "txn") and statuses(d) == (409, 200) and "Permission denied" in d.in_consul and after(d, '"Check": .*"ServiceID": "[^"]')


# DNS


@known("a type that the name has no record of")
def type_of_node(d: Difference) -> object:
    if d.request.method != "DNS" or asks(d, r"\w+\.addr\."):
        return asks(d, r"\w+\.addr\.consul\?(?!A$)") and not d.konsul.body["answer"]
    addresses = [record for record in d.consul.body["answer"] if not re.fullmatch(r"CNAME \S+ 0 ", record)]
    return asks(d, r"\w+\.node\.") and d.consul.status == 0 and not addresses and not d.konsul.body["answer"]


@known("ignores a critical check")
def weight_of_ignored(d: Difference) -> object:
    if not (asks(d, r".*\.query\.consul\?SRV") and d.where == "body.answer#elements" and ever(d, "IgnoreCheckIDs")):
        return False
    in_consul, in_konsul = (sorted(re.sub(r"\(1, \d+,", "", record) for record in records) for records in (d.in_consul, d.in_konsul))
    return in_consul == in_konsul and all("(1, 0," in record for record in set(d.in_consul) - set(d.in_konsul))


@known("prefer the tagged address")
def tagged_address(d: Difference) -> object:
    return d.request.method == "DNS" and ever(d, "lan_ipv" if asks(d, r".*\?(SRV|ANY|TXT|CNAME)") else WRONG_FAMILY)
