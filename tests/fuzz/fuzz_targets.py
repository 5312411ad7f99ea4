"""The interface of a target, which takes inputs and returns a verdict for each.

An input consists of None, bool, int, float, bytes, str and lists only, so it can be saved and replayed.
"""

from abc import ABC, abstractmethod
from random import Random
from typing import Any, ClassVar, NamedTuple


class Verdict(NamedTuple):
    """The result of an input.

    Attributes:
        framed: it had a valid outer form, so that the code behind that form ran.
        reason: why it was refused, or that it was accepted; one of few texts.
    """

    framed: bool
    reason: str


class Target(ABC):
    """A target. The inputs of one instance may depend on each other, those of different instances do not.

    Attributes:
        name: on the command line; also seeds the random numbers.
        share: of all inputs, when no target is selected.
        inputs_per_run: number of inputs for one instance.
        seconds_max: limit of the processor time for one input.
        bytes_max: limit of the process's growth by one input.
        exhausted: this instance can do no more useful work.
    """

    name: ClassVar[str]
    share: ClassVar[float]
    inputs_per_run: ClassVar[int] = 5000
    seconds_max: ClassVar[float] = 1.0
    bytes_max: ClassVar[int] = 64 << 20
    exhausted: Any = False

    # The methods without a decorator are optional.

    def __init__(self, seed: int, run_number: int = 0) -> None:  # noqa: B027
        """Prepare everything that the inputs are fed to.

        Args:
            seed: of this instance.
            run_number: number of the instance, from 0.
        """

    @abstractmethod
    def draw(self, random: Random) -> Any:
        """Return a new input."""

    @abstractmethod
    def feed(self, given: Any) -> Verdict:
        """Process an input.

        Raises:
            Finding: a rule is violated. Any other exception counts as a finding too.
        """

    def finish(self) -> None:  # noqa: B027
        """Check the state after the last input."""

    def close(self) -> None:  # noqa: B027
        """Release all resources."""
