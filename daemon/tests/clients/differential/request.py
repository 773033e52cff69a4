"""Requests and replies, in a form that is the same for both products."""

import functools
import json
from dataclasses import dataclass
from typing import Any, TypeAlias

Json: TypeAlias = Any


@dataclass(frozen=True)
class Request:
    """An HTTP request, or with the method `DNS` a query such as `web.service.consul?SRV`.

    Path and body may contain placeholders, which `Side` fills in:
    `<session1>` is the id that the last request with `binds="session1"` returned, `<index:Check:h1:ping>` is the current `ModifyIndex` of
    an object, and `<run>` is a number that no earlier sequence has used.
    """

    method: str
    path: str
    body: Json = None
    host: str = "server"
    token: str = "root"
    binds: str = ""

    @property
    def route(self) -> str:
        return self.path.partition("?")[0]

    def __str__(self) -> str:
        return self.text

    @functools.cached_property
    def text(self) -> str:
        body = "" if self.body is None else f" {json.dumps(self.body)}"
        binds = f" -> <{self.binds}>" if self.binds else ""
        return f"{self.token}@{self.host}: {self.method} {self.path}{body}{binds}"


@dataclass(frozen=True)
class Step:
    """A call that may change the state, and the reads that are compared after it."""

    call: Request
    # These reads show all that the call is meant to change, so a difference in the state is found in the step that causes it.
    complete: tuple[Request, ...]
    # This one has random parameters, and goes to a random host with a random token.
    sampled: Request


@dataclass(frozen=True)
class Reply:
    # The HTTP status, or the response code of DNS.
    status: int
    headers: dict[str, str]
    body: Json
