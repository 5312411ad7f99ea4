"""Computes the next user table from a change that an administrator has requested."""

from msgspec.structs import replace

from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.controller.quota_changes import apply_quota_change
from twisted_kv.state_machine.controller_commands import EditUser, RemoveUser, RotateSecret, SetUser, UserChange
from twisted_kv.state_machine.quotas import RemoveQuota, SetQuota
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.users import (
    GRACE_SECONDS_MAX,
    PREVIOUS_SECRETS_MAX,
    RATE_MAX,
    USERS_MAX,
    PreviousSecret,
    Users,
    prefixes,
    user_error,
)


def apply_user_change(users: Users, change: UserChange, at: float = 0.0) -> Users | ErrorOutcome:
    """Return the next user table, or an equal one if nothing has to change. ``at``: as in AdminCommand."""
    if isinstance(change, SetQuota | RemoveQuota):
        return apply_quota_change(users, change)
    if isinstance(change, RemoveUser):
        return users.without_user(change.name)
    if isinstance(change, EditUser):
        return _edit_user(users, change)
    return _set_user(users, change) if isinstance(change, SetUser) else _rotate_secret(users, change, at)


def _set_user(users: Users, change: SetUser) -> Users | ErrorOutcome:
    user, known = change.user, users.by_name.get(change.user.name)
    trouble = user_error(user)
    if trouble is None and known is None and len(users.users) >= USERS_MAX:
        trouble = f"there are {USERS_MAX} users already"
    if trouble is not None:
        return ErrorOutcome("BadRequest", trouble)
    if change.keep_secret and known is not None:
        user = replace(user, verifier=known.verifier)
    previous = users.previous_of(user.name)
    kept = previous if change.keep_secret else []
    return users if (user, kept) == (known, previous) else users.with_user(user, kept)


def _edit_user(users: Users, change: EditUser) -> Users | ErrorOutcome:
    name, known = change.name, users.by_name.get(change.name)
    if known is None:
        return ErrorOutcome("BadRequest", f"there is no user {quote(name)}: create it with user set")
    rate = users.rate_of(name) if change.rate is None else change.rate
    if not 0 <= rate <= RATE_MAX:
        return ErrorOutcome("BadRequest", f"a rate limit is 1 to {RATE_MAX} keys per second, or 0 for no limit")
    if known.admin and (change.add_reads or change.add_writes or change.remove_reads or change.remove_writes):
        return ErrorOutcome("BadRequest", f"{name} is an administrator and has all permissions: use user set")
    edited = {}
    for kind, granted, added, removed in (
        ("reads", known.reads, change.add_reads, change.remove_reads),
        ("writes", known.writes, change.add_writes, change.remove_writes),
    ):
        kept = [each for each in granted if not each.startswith(removed)]
        # A revocation must not report success while a shorter prefix still grants the access.
        if shorter := [each for each in kept if any(prefix.startswith(each) for prefix in removed)]:
            text = f"{name} {kind} all of {quote(shorter[0])}, and a part of a prefix cannot be removed"
            return ErrorOutcome("BadRequest", text)
        edited[kind] = tuple(prefixes([*kept, *added])) if added or removed else granted
    user = replace(known, **edited)
    if (trouble := user_error(user)) is not None:
        return ErrorOutcome("BadRequest", trouble)
    if (user, rate) == (known, users.rate_of(name)):
        return users
    return users.with_user(user, users.previous_of(name)).with_rate(name, rate)


def _rotate_secret(users: Users, change: RotateSecret, at: float) -> Users | ErrorOutcome:
    name, new, user = change.name, change.verifier, users.by_name.get(change.name)
    if user is None or user.verifier is None:
        return ErrorOutcome("BadRequest", f"there is no user {quote(name)} with a password: create it with user set")
    if (new.salt, new.cost) != (user.verifier.salt, user.verifier.cost):
        return ErrorOutcome("BadRequest", f"the password of {name} was replaced meanwhile: try again")
    if not 0 <= change.grace_seconds <= GRACE_SECONDS_MAX:
        return ErrorOutcome("BadRequest", f"a grace period is 0 to {GRACE_SECONDS_MAX} seconds")
    # Without a grace period, the revocation must not depend on the clocks of the servers.
    until = at + change.grace_seconds if change.grace_seconds else 0.0
    previous = [replace(each, until=min(each.until, until)) for each in users.previous_of(name)]
    previous.append(PreviousSecret(name, user.verifier, until))
    if len(previous) > PREVIOUS_SECRETS_MAX:
        expired = [each for each in previous if each.until <= at]
        if not expired:
            text = f"{name} has {PREVIOUS_SECRETS_MAX} previous passwords that are still valid: wait, or use --grace 0"
            return ErrorOutcome("BadRequest", text)
        previous.remove(expired[0])
    return users.with_user(replace(user, verifier=new), previous)
