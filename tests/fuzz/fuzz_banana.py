"""Target "banana": the decoder alone, fed whole and in pieces.

The only exception is Violation, the result does not depend on where the stream is cut, and no result exceeds the
budget.
"""

from random import Random
from typing import Any

from tests.fuzz.fuzz_port_inputs import GREETING, InputGenerator
from tests.fuzz.fuzz_servers import Finding
from tests.fuzz.fuzz_targets import Target, Verdict
from tests.fuzz.fuzz_values import mutate, one_of, up_to
from twisted_kv.transport.banana import Budget, Decoder, ProtocolViolation

BUDGETS = (Budget(256, 8, 1), Budget(2000, 12, 8), Budget(1 << 20, 16_384, 16))


class Banana(Target):
    """Streams for the production decoder."""

    name = "banana"
    share = 0.15
    inputs_per_run = 20_000

    def __init__(self, seed: int, run_number: int = 0) -> None:
        self._generator: InputGenerator | None = None

    def draw(self, random: Random) -> list[Any]:
        if self._generator is None:
            self._generator = InputGenerator(random, True, ("1", "2"))
        data = self._generator.draw()[2]
        if random.random() < 0.2:
            data = mutate(random, data)
        if random.random() < 0.2:
            data = GREETING + data
        return [data, one_of(random, (0, 1, 1, 1, *[2] * 12)), 1 + up_to(random, 40)]

    def feed(self, given: list[Any]) -> Verdict:
        data, budget, step = given
        whole, refused = _decoded(data, BUDGETS[budget], len(data) or 1)
        pieces, again = _decoded(data, BUDGETS[budget], step if len(data) < 5000 else 777)
        if repr(whole) != repr(pieces) or refused != again:
            raise Finding(f"whole: {refused or whole!r}; in pieces of {step}: {again or pieces!r}")
        for expression in whole:
            _check(expression, BUDGETS[budget])
        return Verdict(bool(whole), _reason(refused) if refused else "decoded" if whole else "waits for more")


def _decoded(data: bytes, budget: Budget, step: int) -> tuple[list[Any], str]:
    expressions: list[Any] = []
    decoder = Decoder(budget, expressions.append)
    try:
        for start in range(0, len(data), step):
            decoder.feed(data[start : start + step])
    except ProtocolViolation as error:
        return expressions, str(error)
    if decoder._held > budget.bytes_max + step:
        raise Finding(f"{decoder._held} bytes are buffered, with a limit of {budget.bytes_max}")
    return expressions, ""


def _reason(text: str) -> str:
    return " ".join(word for word in text.split() if not any(map(str.isdigit, word)))


def _check(expression: Any, budget: Budget) -> None:
    """Check the limits of items and depth."""
    items, level = 0, [expression]
    for depth in range(budget.depth_max + 2):
        lists = [part for part in level if type(part) is list]
        if not lists:
            break
        if depth == budget.depth_max and any(lists):
            raise Finding(f"nested beyond {budget.depth_max}")
        level = [part for each in lists for part in each]
        items += len(level)
    if items > budget.items_max:
        raise Finding(f"{items} items, at most {budget.items_max} are allowed")
