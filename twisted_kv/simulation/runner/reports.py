"""The report of one run: its result, its violations, and the events around the first violation."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final

import msgspec

from twisted_kv.simulation.checkers.checkers import Violation
from twisted_kv.simulation.world.world import Event

EVENT_LINES_MAX: Final = 40
PER_CHECKER_MAX: Final = 3
"""The maximum number of violations shown per checker."""
TEXT_LINES_MAX: Final = 12
"""The maximum number of lines shown per violation. For a traceback, the last lines are shown."""
TEXT_CHARS_MAX: Final = 140
"""The maximum number of characters shown per event. The trace has the full text."""
RUN: Final = "run"
"""The actor name of the trace events that begin a phase."""
NEMESIS: Final = "nemesis"
CHECKER: Final = "checker"
"""The actor name of the trace events that report a violation."""
PHASE_LINES: Final = 6
"""The number of lines shown for a phase that does not contain the first violation."""

OK: Final = "ok"
VIOLATED: Final = "VIOLATION"
VOID: Final = "void"


class Report(msgspec.Struct, frozen=True):
    """The result of one run.

    Attributes:
        violations: empty if there was none.
        notable_events: the notable events, shortened.
        digest: a hash of the whole trace, which is always the same for the same seed, plan and program version.
        figures: counters, such as calls and faults, by name.
        reached: rare event (simulation/world/rare_events.py) → how often it happened.
        void: why a run without violations proves nothing, or "".
    """

    seed: int
    plan: str
    violations: tuple[Violation, ...]
    notable_events: tuple[str, ...]
    digest: str
    figures: Mapping[str, float]
    reached: Mapping[str, int] = {}
    void: str = ""

    @property
    def verdict(self) -> str:
        """The result: OK, VIOLATED, or VOID if the run did too little to prove anything."""
        if self.violations:
            return VIOLATED
        return VOID if self.void else OK

    def __str__(self) -> str:
        head = f"seed {self.seed}, plan {self.plan}: {self.verdict}"
        if self.verdict == VOID:
            return f"{head}: {self.void}"
        if self.verdict == OK:
            return f"{head} ({', '.join(f'{name} {value:g}' for name, value in self.figures.items())})"
        violations = [line for group in _by_checker(self.violations) for line in _format_violations(group)]
        story = ["  events before:", *(f"    {line}" for line in self.notable_events)]
        return "\n".join([head, *violations, *story, f"  replay: {replay_command(self.seed, self.plan)}"])


def replay_command(seed: int, plan: str) -> str:
    """Return the command that repeats a run and prints its trace."""
    return f"twisted-kv simulate --seed {seed} --plan {plan} --trace"


def shorten_events(
    notable_events: Iterable[Event], violations: Sequence[Violation], lines_max: int = EVENT_LINES_MAX
) -> list[str]:
    """Format the notable events as a limited number of lines, by phase, merging repeated events into one line.

    Only events of members and groups that the violations name are included; all events if they name none. The number of
    omitted lines is given.

    Args:
        notable_events: all notable events, in order.
        lines_max: greatest number of lines, at least 8. With too many phases, only the last ones up to the first
            violation are included.
    """
    events = list(notable_events)
    names = _names_in(violations)
    phases: list[list[Event]] = [[]]
    for event in events:
        if event.actor == RUN:
            phases.append([])
        phases[-1].append(event)
    formatted = [_format_events(_relevant_events(phase, names)) for phase in phases if phase]
    lines = _format_phases(formatted, lines_max)
    if len(lines) <= lines_max:
        return lines
    finding = _first_violation_phase(formatted)
    end = len(formatted) if finding is None else finding + 1
    begin = max(0, end - (lines_max - 2) // PHASE_LINES)
    before = [f"… {begin} more phases …"] if begin else []
    behind = [f"… {len(formatted) - end} more phases …"] if end < len(formatted) else []
    return [*before, *_format_phases(formatted[begin:end], lines_max - 2), *behind]


def _first_violation_phase(phases: Sequence[list[str]]) -> int | None:
    return next((number for number, phase in enumerate(phases) if any(map(_is_violation, phase))), None)


def _format_phases(phases: Sequence[list[str]], lines_max: int) -> list[str]:
    """Return some lines from each phase. The total can exceed ``lines_max`` if there are many phases."""
    finding = _first_violation_phase(phases)
    lines: list[str] = []
    for number, phase in enumerate(phases):
        # The phase with the first violation gets most lines, or else the last phases. Unused lines go to later phases.
        left = lines_max - len(lines)
        after = len(phases) - number - 1
        if finding is None or number > finding:
            lines_for_phase = left // (after + 1)
        else:
            lines_for_phase = left - PHASE_LINES * after if number == finding else PHASE_LINES
        lines += _select_lines(phase, lines_for_phase)
    return lines


def _by_checker(violations: Sequence[Violation]) -> Iterable[list[Violation]]:
    groups: dict[str, list[Violation]] = {}
    for violation in violations:
        groups.setdefault(violation.checker, []).append(violation)
    return groups.values()


def _format_violations(violations: Sequence[Violation]) -> list[str]:
    lines = [line for violation in violations[:PER_CHECKER_MAX] for line in _format_violation(violation)]
    more = len(violations) - PER_CHECKER_MAX
    return lines if more <= 0 else [*lines, f"  {violations[0].checker}: … {more} more"]


def _format_violation(violation: Violation) -> list[str]:
    first, *rest = str(violation).strip().split("\n")
    if len(rest) > TEXT_LINES_MAX:
        rest = [f"… {len(rest) - TEXT_LINES_MAX} lines …", *rest[-TEXT_LINES_MAX:]]
    return [f"  {first}", *(f"      {line}" for line in rest)]


def _names_in(violations: Sequence[Violation]) -> set[str]:
    """Return the members that the violations name, and the member name prefix of each group that they name."""
    text = "\n".join(violation.text for violation in violations)
    members = set(re.findall(r"\b(?:g\d+|rival\d+|ctl)-\d+\b", text))
    for gid in map(int, re.findall(r"\bgroups? (-?\d+)\b", text)):
        members.add(f"g{gid}-" if gid > 0 else f"rival{-gid}-" if gid < 0 else "ctl-")
    return members


def _relevant_events(phase: Sequence[Event], named: set[str]) -> Iterator[Event]:
    """Yield the events that begin a phase, report a violation, or concern the members in ``named``.

    Nemesis events are left out if they coincide only with events of unnamed members.
    """
    for _, group in groupby(phase, key=lambda event: event.at):
        simultaneous = list(group)
        members = [event for event in simultaneous if event.actor not in (RUN, NEMESIS, CHECKER)]
        relevant = [event for event in members if any(event.actor.startswith(name) for name in named)]
        for event in simultaneous:
            of_others = named and members and not relevant
            always = event.actor in (RUN, CHECKER) or (event.actor == NEMESIS and not of_others)
            if always or event in relevant or not named:
                yield event


def _format_events(events: Iterable[Event]) -> list[str]:
    """Return one line for each event, or for several equal ones."""
    lines = []
    for (actor, text), group in groupby(events, key=lambda event: (event.actor, _text(event))):
        equal = list(group)
        times = f" (×{len(equal)}, until {equal[-1].at:.3f})" if len(equal) > 1 else ""
        if actor == RUN:
            lines.append(f"── {equal[0].at:.3f} s: {text}{times}")
        else:
            lines.append(f"{equal[0].at:9.3f} {actor:<9} {text}{times}")
    return lines


def _text(event: Event) -> str:
    facts = " ".join(f"{name}={value}" for name, value in event.facts)
    text = f"{event.what} {facts}".rstrip()
    return text if len(text) <= TEXT_CHARS_MAX else text[: TEXT_CHARS_MAX - 1] + "…"


def _is_violation(line: str) -> bool:
    return line[10 : 10 + len(CHECKER)] == CHECKER


def _select_lines(lines: list[str], lines_max: int) -> list[str]:
    """Return a phase's first line, and the lines leading up to its first violation (or else its last lines)."""
    if len(lines) <= lines_max:
        return lines
    end = next((place + 2 for place, line in enumerate(lines) if _is_violation(line)), len(lines))
    end = min(end, len(lines))
    begin = max(end - max(lines_max - 3, 1), 1)
    before = [f"          … {begin - 1} more …"] if begin > 1 else []
    behind = [f"          … {len(lines) - end} more …"] if end < len(lines) else []
    return [lines[0], *before, *lines[begin:end], *behind]
