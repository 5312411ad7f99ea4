"""Validates the arguments of administration calls before anything is sent, raising BadRequest or WrongType."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.state_machine.controller_commands import Join, Leave, Move
from twisted_kv.state_machine.users import prefixes

Groups = Mapping[int, Sequence[str]]
"""Maps each gid to the Twisted client endpoint strings of the group's servers."""


def join_command(
    groups: Groups, identities: Mapping[int, str], check_endpoint: Callable[[str], object] = lambda _: None
) -> Join:
    """Return a Join command. Raises BadRequest or WrongType if the arguments are invalid."""
    listed = sorted(
        (checked_integer("gid", gid), checked_endpoints(servers, check_endpoint)) for gid, servers in _items(groups)
    )
    return Join(tuple(listed), tuple(sorted(identities.items())))


def leave_command(gids: Iterable[int]) -> Leave:
    """Return a Leave command. Raises BadRequest or WrongType if the arguments are invalid."""
    return Leave(_integers(gids))


def move_command(shard: int, gid: int) -> Move:
    """Return a Move command. Raises BadRequest or WrongType if the arguments are invalid."""
    return Move(checked_integer("shard", shard), checked_integer("gid", gid))


def checked_endpoints(endpoints: Any, check_endpoint: Callable[[str], object]) -> tuple[str, ...]:
    """Validate and return a group's endpoints."""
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
    """Validate and return a 64-bit integer. ``what`` names it in the error message."""
    if not isinstance(number, int) or isinstance(number, bool):
        raise WrongType(f"a {what} must be a whole number, not {type(number).__name__}")
    if not -(2**63) <= number < 2**63:
        raise BadRequest(f"the {what} {number} is out of range: it must fit into 64 bits")
    return number


def checked_flag(what: str, flag: Any) -> bool:
    """Validate and return a bool. ``what`` names it in the error message."""
    if not isinstance(flag, bool):
        raise WrongType(f"{what} must be True or False, not {type(flag).__name__}")
    return flag


def checked_strings(
    given: Any, plural: str = "the servers of a group", singular: str = "an endpoint"
) -> tuple[str, ...]:
    """Validate and return a sequence of strings."""
    if isinstance(given, str | bytes) or not isinstance(given, Iterable):
        raise WrongType(f"{plural} must be a sequence of strings, not {type(given).__name__}")
    return tuple(checked_string(singular, text) for text in given)


def checked_prefixes(given: Any) -> tuple[str, ...]:
    """Validate and return the key prefixes of a permission."""
    return tuple(prefixes(checked_strings(given, "prefixes", "a prefix")))


def checked_string(what: str, text: Any) -> str:
    """Validate and return a string. ``what`` names it in the error message."""
    if not isinstance(text, str):
        raise WrongType(f"{what} must be a string, not {type(text).__name__}")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise WrongType(f"{what} contains a lone surrogate, which UTF-8 cannot encode: {text!r}") from None
    return text
