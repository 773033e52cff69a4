"""Finds the differences between the replies of Consul and Konsul to one request."""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass

from .request import Json, Reply, Request, Step

ABSENT = "(absent)"
# The members that identify an element of a list.
IDENTITY = ("Node", "Service", "ID", "AccessorID", "CheckID", "ServiceID", "Key", "OpIndex")
# The names that the calls use, and numbers.
VARIABLE = re.compile(r"(?i)<[^>]*>|\b(h\d|n\d|web1?|db|ping|disk|service:[\w:]+|q[-\w]*(?<!query)|find|app/\S*|etc/\S*)\b|\d+")

# The last four members of `Difference`.
Place = tuple[str, Json, Json, Json]


@dataclass(frozen=True)
class Difference:
    # The sequence up to and including this step.
    steps: tuple[Step, ...]
    request: Request
    consul: Reply
    konsul: Reply
    # `status`, `header.NAME`, or a path such as `body[].Node.Meta`, which ends with `#order` or `#elements` for a list as a whole.
    where: str
    in_consul: Json
    in_konsul: Json
    # The innermost object around this place that has an index, as Consul has it.
    row: Json

    @property
    def calls(self) -> list[Request]:
        return [step.call for step in self.steps]

    @property
    def kind(self) -> str:
        """A summary that is the same for differences with the same cause."""
        route = "dns" if self.request.method == "DNS" else "/".join(self.request.route.split("/")[:2])
        texts = f"{self.in_consul} {self.in_konsul}"[:200] if self.where in ("status", "body") or self.where.endswith("What") else ""
        return VARIABLE.sub("*", f"{self.request.method} {route} {self.where} {texts}")

    def __str__(self) -> str:
        return f"{self.request}\n  differs in {self.where}\n  Consul: {self.in_consul!r:.600}\n  Konsul: {self.in_konsul!r:.600}"


def differences(consul: Reply, konsul: Reply) -> Iterator[Place]:
    """Returns each place where two replies differ, with both values."""
    if consul.status != konsul.status:
        yield "status", f"{consul.status} {consul.body}", f"{konsul.status} {konsul.body}", {}
    else:
        yield from of_values("header", consul.headers, konsul.headers, {})
        yield from of_values("body", consul.body, konsul.body, {})


def identity(element: Json) -> str:
    if not isinstance(element, dict):
        return str(element)
    return "/".join(identity(element[name]).lower() for name in IDENTITY if name in element) or json.dumps(sorted(element))


def of_values(where: str, left: Json, right: Json, row: Json) -> Iterator[Place]:
    if left == right:
        return
    if isinstance(left, dict) and isinstance(right, dict):
        for name in left | right:
            yield from of_values(f"{where}.{name}", left.get(name, ABSENT), right.get(name, ABSENT), left if "ModifyIndex" in left else row)
    elif isinstance(left, list) and isinstance(right, list):
        left_ids, right_ids = ([identity(element) for element in elements] for elements in (left, right))
        if sorted(left_ids) != sorted(right_ids):
            yield f"{where}#elements", left, right, row
            return
        if left_ids != right_ids:
            yield f"{where}#order", left_ids, right_ids, row
        for one, other in zip(sorted(left, key=identity), sorted(right, key=identity), strict=True):
            yield from of_values(f"{where}[]", one, other, row)
    else:
        yield where, left, right, row
