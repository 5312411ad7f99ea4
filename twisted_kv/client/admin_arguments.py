"""Checks the arguments of an administrator's calls before anything is sent; raises BadRequest or WrongType."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.state_machine.controller_commands import Join, Leave, Move
from twisted_kv.state_machine.users import prefixes

Groups = Mapping[int, Sequence[str]]
"""gid → Twisted client endpoint strings of its servers."""


def join_command(
    groups: Groups, identities: Mapping[int, str], check_endpoint: Callable[[str], object] = lambda _: None
) -> Join:
    """Return the command of a join. Raises BadRequest or WrongType if the arguments are invalid."""
    listed = sorted(
        (checked_integer("gid", gid), checked_endpoints(servers, check_endpoint)) for gid, servers in _items(groups)
    )
    return Join(tuple(listed), tuple(sorted(identities.items())))


def leave_command(gids: Iterable[int]) -> Leave:
    """Return the command of a leave, as ``join_command``."""
    return Leave(_integers(gids))


def move_command(shard: int, gid: int) -> Move:
    """Return the command of a move, as ``join_command``."""
    return Move(checked_integer("shard", shard), checked_integer("gid", gid))


def checked_endpoints(endpoints: Any, check_endpoint: Callable[[str], object]) -> tuple[str, ...]:
    """Return the endpoints of a group."""
    texts = checked_strings(endpoints)
    try:
        for text in texts:
            check_endpoint(text)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    return texts


def _items(groups: Any) -> Iterable[tuple[Any, Any]]:
    if not isinstance(groups, Mapping):
        raise WrongType(f"groups must be a mapping of gid to endpoints, not {type(groups).__name__}")
    return groups.items()


def _integers(gids: Any) -> tuple[int, ...]:
    if isinstance(gids, str | bytes) or not isinstance(gids, Iterable):
        raise WrongType(f"gids must be a sequence of whole numbers, not {type(gids).__name__}")
    return tuple(checked_integer("gid", gid) for gid in gids)


def checked_integer(what: str, number: Any) -> int:
    """Return a number of 64 bits; ``what`` names it in the error."""
    if not isinstance(number, int) or isinstance(number, bool):
        raise WrongType(f"a {what} must be a whole number, not {type(number).__name__}")
    if not -(2**63) <= number < 2**63:
        raise BadRequest(f"the {what} {number} is out of range: it must fit into 64 bits")
    return number


def checked_strings(
    given: Any, plural: str = "the servers of a group", singular: str = "an endpoint"
) -> tuple[str, ...]:
    """Return a sequence of strings."""
    if isinstance(given, str | bytes) or not isinstance(given, Iterable):
        raise WrongType(f"{plural} must be a sequence of strings, not {type(given).__name__}")
    return tuple(checked_string(singular, text) for text in given)


def checked_prefixes(given: Any) -> tuple[str, ...]:
    """Return the prefixes of a right."""
    return tuple(prefixes(checked_strings(given, "prefixes", "a prefix")))


def checked_string(what: str, text: Any) -> str:
    """Return a string; ``what`` names it in the error."""
    if not isinstance(text, str):
        raise WrongType(f"{what} must be a string, not {type(text).__name__}")
    return text
