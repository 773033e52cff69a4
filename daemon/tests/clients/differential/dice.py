"""Random choices, and the few names that all calls share so that they meet the same objects."""

import random
import urllib.parse
from collections.abc import Sequence
from typing import TypeVar

from .request import Json

T = TypeVar("T")

MEMBERS = {"server": "n1", "agent": "n2"}
HOSTS = ("h1", "h1", "h2")
NODE_IDS = ("11111111-aaaa-4aaa-8aaa-111111111111", "22222222-bbbb-4bbb-8bbb-222222222222")
SERVICES = ("web", "web", "db")
SERVICE_IDS = ("web", "web1", "db")
CHECK_IDS = ("ping", "disk")
STATUSES = ("passing", "passing", "warning", "critical")
# With a second host name, DNS would choose a random one.
ADDRESSES = ("10.0.0.1", "10.0.0.1", "10.0.0.2", "fd00::1", "db.example.net")
# A lock delay outlasts its sequence, so each sequence has its own keys.
KEYS = ("app/a.<run>", "app/a.<run>", "app/b/c.<run>", "etc/d.<run>")
PREFIXES = ("app/", "app/b", "app", "etc/", "none/")
SESSIONS = ("<session1>", "<session1>", "<session2>")


class Dice:
    """Uses only `random()`, whose sequence is the same in every version of Python."""

    def __init__(self, seed: str) -> None:
        self.random = random.Random(seed).random

    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def pick(self, usual: Sequence[T], *rare: T) -> T:
        """Returns one of the usual values, or once in 25 times a rare one."""
        values = rare if rare and self.chance(0.04) else usual
        return values[int(self.random() * len(values))]

    def some(self, probability: float, **members: Json) -> dict[str, Json]:
        """Returns each member with this probability."""
        return {name: value for name, value in members.items() if self.chance(probability)}

    def query(self, probability: float, **parameters: Json) -> str:
        """Returns a query string that has each parameter with this probability. A list repeats its parameter."""
        chosen = self.some(probability, **parameters) | self.some(0.02, dc=self.pick(["dc1"], "dc2"), pretty="")
        pairs = {name.replace("_", "-"): value for name, value in chosen.items()}
        return "?" + urllib.parse.urlencode(pairs, doseq=True, safe="<>:/")

    def tags(self) -> list[str]:
        return self.pick([["v1"], ["v1", "main"], ["v2"], []], ["V1"], ["v1", "v1"], ["a.b"], [""])

    def meta(self) -> dict[str, str]:
        return self.pick([{"env": "prod"}, {"env": "test", "rack": "r1"}, {}], {"env": ""}, {"a b": "c"}, {"consul-x": "y"})
