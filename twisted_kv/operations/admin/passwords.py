"""Generates passwords, and rotates them: the old password stays valid for a grace period."""

import os
import secrets
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from twisted.internet.defer import DeferredList
from twisted.internet.task import deferLater

from twisted_kv.client.controller_clerk import ControllerClerk, rotate_secret
from twisted_kv.errors import KVError, Reason, reason_of
from twisted_kv.operations.cluster_status.query import (
    QUERY_SECONDS,
    RETRY_SECONDS,
    IPlainNetwork,
    is_status,
    member_status,
    query_all,
)
from twisted_kv.state_machine.controller_commands import RotateSecret
from twisted_kv.state_machine.users import User, Verifier
from twisted_kv.transport import scram

SECRET_BYTES: Final = 24
GRACE_SECONDS_DEFAULT: Final = 86400
SPREAD_SECONDS_MAX: Final = 10.0
"""How long a rotation waits for new groups to report, and then for the servers to learn the new password."""
ELECTION_SECONDS_MAX: Final = 2.0
"""How long a change waits for servers without a leader. Until they have one, their rejections are not final."""
LEVEL_RETRY_SECONDS: Final = 2.0
"""Each attempt adds a record to the audit log."""


def generate_secret(user: User | None) -> tuple[str, Verifier]:
    """Return a random password and its verifier. ``user`` is the result of ``find_user``.

    The verifier keeps the salt of the user's current password, so that a server can check both passwords with one login
    challenge. A new salt would not make a random password any stronger.
    """
    secret, old = secrets.token_urlsafe(SECRET_BYTES), None if user is None else user.verifier
    if old is None:
        return secret, salted_verifier(secret)
    return secret, scram.make_verifier(secret, old.salt, max(old.cost, scram.COST))


def salted_verifier(secret: str) -> Verifier:
    """Return a verifier with a new salt."""
    return scram.make_verifier(secret, os.urandom(scram.SALT_BYTES))


async def verifier_for(secret: str, user: User | None, network: IPlainNetwork, controllers: Sequence[str]) -> Verifier:
    """Return the verifier for a password that an administrator has chosen. ``user`` is the result of ``find_user``.

    If the password is unchanged, its salt is kept, because a new salt would end the user's logins. The controllers do
    not reveal verifiers, so they are asked to compare it. If none can, as before version 0.6, the salt is kept too.
    """
    if user is None or user.verifier is None:
        return salted_verifier(secret)
    same = scram.make_verifier(secret, user.verifier.salt, user.verifier.cost)
    asked = [network.ask(at, "has_password", user.name, same.stored_key, timeout=QUERY_SECONDS) for at in controllers]
    answers = [answer for succeeded, answer in await DeferredList(asked, consumeErrors=True) if succeeded]
    return salted_verifier(secret) if answers and not any(answers) else same


async def rotate(admin: ControllerClerk, change: RotateSecret, clock: Any, timeout: float) -> None:
    """Send a password change to the controllers. Raises the same errors as a ControllerClerk.

    The controllers reject it until every group has reported to them, so it is retried briefly for a new group.
    """
    deadline = clock.seconds() + min(timeout, SPREAD_SECONDS_MAX)
    while True:
        try:
            await rotate_secret(admin, change, timeout)
            return
        except KVError as error:
            if reason_of(error) is not Reason.OLD_SERVERS or clock.seconds() >= deadline:
                raise
        await deferLater(clock, LEVEL_RETRY_SECONDS)


async def wait_for_servers(admin: ControllerClerk, network: IPlainNetwork, clock: Any, timeout: float) -> bool:
    """Wait until the responsive servers have the current user table; return False if that is not confirmed in time.

    Until then, a program that starts with the new password could be rejected.
    """
    with suppress(KVError):
        version = (await admin.users(timeout=timeout)).version
        behind = await server_endpoints(admin, timeout)
        deadline = clock.seconds() + min(timeout, SPREAD_SECONDS_MAX)
        elected_by = clock.seconds() + ELECTION_SECONDS_MAX
        while clock.seconds() < deadline:
            answers = await query_all(network, behind, "status")
            behind = [at for at, each in answers.items() if is_status(each) and _version_in(each, version) < version]
            if not behind:
                return True
            if clock.seconds() >= elected_by and not any(
                member_status(answers[at], "group")["leader"] for at in behind
            ):
                break
            await deferLater(clock, RETRY_SECONDS)
    return False


async def find_old_password_uses(
    network: IPlainNetwork, endpoints: Sequence[str]
) -> tuple[dict[str, float], list[str]]:
    """Return when each user's old password was last accepted, by name, and the endpoints that did not report that.

    A server remembers this only until it restarts.
    """
    answers = await query_all(network, endpoints, "old_passwords")
    uses = [use for answer in answers.values() if is_status(answer) for use in answer.items()]
    return dict(sorted(uses)), [at for at, answer in answers.items() if not is_status(answer)]


async def server_endpoints(admin: ControllerClerk, timeout: float) -> list[str]:
    """Return the endpoints of the controllers and of all groups."""
    groups = (await admin.query(-1, timeout=timeout)).groups
    return [*dict.fromkeys([*admin.controllers, *[at for endpoints in groups.values() for at in endpoints]])]


def _version_in(status: Any, default: int) -> int:
    """Return the version of a server's user table; ``default`` for a host, which does not report it."""
    return int(member_status(status, "group").get("users", default))
