"""Calls servers as a plain Perspective Broker script does."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from twisted.spread import pb

Call = tuple[str, Sequence[Any], Mapping[str, Any]]
"""A remote name with its positional and keyword arguments."""


async def call(endpoint: str, calls: Iterable[Call], reactor: Any = None) -> list[Any]:
    """Make calls over one connection, one after the other; return each answer, or its ``RemoteError``."""
    from twisted.internet import reactor as installed
    from twisted.internet.endpoints import clientFromString

    factory = pb.PBClientFactory()
    await clientFromString(reactor or installed, endpoint).connect(factory)
    root = await factory.getRootObject()
    answers = []
    for name, arguments, keywords in calls:
        try:
            answers.append(await root.callRemote(name, *arguments, **keywords))
        except pb.RemoteError as error:
            answers.append(error)
    factory.disconnect()
    return answers
