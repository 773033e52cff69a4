"""Runs sequences on both clusters, collects the differences that the manual does not name, and shrinks their sequences."""

import collections
import itertools
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from frame.cluster import PATIENCE_S

from . import calls, known
from .compare import Difference, differences
from .request import Reply, Request, Step
from .side import Side

# How long a read may lag once the test has failed anyway.
PATIENCE_AFTER_FAILURE_S = 0.2
SHRUNK_MAX = 10


@dataclass
class Outcome:
    """The result of a sequence, which ends with the first step after which the states may differ."""

    steps: int = 0
    unknown: list[Difference] = field(default_factory=list)


class Search:
    def __init__(self, consul: Side, konsul: Side) -> None:
        self.consul, self.konsul = consul, konsul
        self.patience_s: float = PATIENCE_S
        self.requests = 0
        self.known_seen: collections.Counter[str] = collections.Counter()

    def explore(self, seed: str, steps: int) -> list[Difference]:
        """Runs this many steps. Returns one difference of each kind."""
        found: dict[str, Difference] = {}
        for number in itertools.count():
            if steps == 0:
                break
            outcome = self.run(calls.sequence(f"{seed}/{number}")[:steps])
            steps -= outcome.steps
            for difference in outcome.unknown:
                found.setdefault(difference.kind, difference)
                self.patience_s = PATIENCE_AFTER_FAILURE_S
        return list(found.values())

    def run(self, sequence: Sequence[Step]) -> Outcome:
        self.consul.reset()
        self.konsul.reset()
        outcome = Outcome()
        for step in sequence:
            outcome.steps += 1
            if not self.take(step, tuple(sequence[: outcome.steps]), outcome):
                break
        return outcome

    def take(self, step: Step, history: tuple[Step, ...], outcome: Outcome) -> bool:
        """Returns whether the sequence can continue."""
        consul, konsul = self.consul.ask(step.call), self.konsul.ask(step.call)
        if self.judge(self.compare(history, step.call, consul, konsul), outcome):
            return False
        # If a refused call has an effect, a later step shows it.
        is_refused = min(consul.status, konsul.status) >= 400
        reads = [step.sampled] if is_refused else [*step.complete, step.sampled]
        if any(self.judge(self.settled(history, read), outcome) for read in reads):
            return False
        self.consul.end_step()
        self.konsul.end_step()
        return True

    def compare(self, history: tuple[Step, ...], request: Request, consul: Reply, konsul: Reply) -> list[Difference]:
        self.requests += 1
        return [Difference(history, request, consul, konsul, *place) for place in differences(consul, konsul)]

    def settled(self, history: tuple[Step, ...], read: Request) -> list[Difference]:
        """Repeats a read until it agrees, if it may lag. Konsul renews cached DNS answers a moment after a change."""
        may_lag = read.method == "DNS" or "stale" in read.path
        deadline, pause_s = time.monotonic() + self.patience_s, 0.002
        while True:
            found = self.compare(history, read, self.consul.ask(read), self.konsul.ask(read))
            if not may_lag or all(map(known.explanation, found)) or time.monotonic() > deadline:
                return found
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, 1)

    def judge(self, found: list[Difference], outcome: Outcome) -> bool:
        """Records the differences. Returns whether the states may differ now."""
        reasons = [known.explanation(difference) for difference in found]
        self.known_seen.update(reason.phrase for reason in reasons if reason)
        outcome.unknown += [difference for difference, reason in zip(found, reasons, strict=True) if not reason]
        return any(reason is None or reason.changes_state for reason in reasons)

    def shrunk(self, difference: Difference) -> Difference:
        """Returns a difference of the same kind, with as few calls before it as possible."""
        size = len(difference.steps)
        while size := size // 2:
            for end in range(len(difference.steps) - 1, 0, -size):
                shorter = difference.steps[: max(end - size, 0)] + difference.steps[end:]
                difference = next((again for again in self.run(shorter).unknown if again.kind == difference.kind), difference)
        return difference

    def report(self, found: list[Difference]) -> str:
        shown = [self.shrunk(difference) for difference in found[:SHRUNK_MAX]]
        texts = []
        for one in shown:
            # An earlier read can matter, because it may have filled a cache.
            earlier = [str(request) for step in one.steps for request in (step.call, step.sampled)]
            texts.append("\n".join([*earlier[:-1], str(one)]))
        return "\n\n".join([*texts, *map(str, found[SHRUNK_MAX:])])
