"""Formats the numbers of shards, groups and servers: as counts, and as ranges."""


def counted(number: int, noun: str) -> str:
    """Return a number with a noun whose plural ends in s.

    >>> counted(1, "group"), counted(0, "group")
    ('1 group', '0 groups')
    """
    return f"{number} {noun}{'' if number == 1 else 's'}"


def format_ranges(numbers: list[int]) -> str:
    """Return ascending numbers as ranges.

    >>> format_ranges([0, 1, 2, 5, 7, 8])
    '0-2,5,7-8'
    """
    runs: list[list[int]] = []
    for number in numbers:
        if runs and runs[-1][-1] == number - 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return ",".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)
