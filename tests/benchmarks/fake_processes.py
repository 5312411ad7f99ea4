"""Simulated processes for the tests of the benchmarks."""


class FakeChildren:
    """Records what happens to the processes; none ends by itself."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.status = 0

    def check(self) -> None:
        pass

    def tail(self, name: str) -> str:
        return "last output"

    def stop(self) -> None:
        self.events.append("stop")
