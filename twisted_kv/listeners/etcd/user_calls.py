"""etcd's user and role calls, implemented on the cluster's user table (state_machine/users).

That table has no roles, so the role NAME is stored as the user ``NAME@role``, which has no password. Its members get
copies of its permissions, plus permission to read ``{etcd-role}NAME``, which marks them as members. The root role is
``User.admin``.

Changing a role takes several changes to the table. Members lose permissions before the role does, and gain them after
it, so a failed call can be retried and leaves no permission that cannot be revoked.
"""

import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import DeferredLock

from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.errors import NotAuthorized
from twisted_kv.listeners.access.control import SECRET_CHARACTERS_MAX, AccessControl
from twisted_kv.listeners.etcd.errors import INVALID, NO_LEADER, PERMISSION_DENIED, REFUSED, UNIMPLEMENTED, EtcdError
from twisted_kv.listeners.etcd.messages import Fields, message
from twisted_kv.listeners.etcd.space import FROM_KEY, Space
from twisted_kv.state_machine.users import User, Users, Verifier
from twisted_kv.transport import scram

ROOT: Final = "root"
ROLE_SUFFIX: Final = "@role"
MEMBER_PREFIX: Final = "{etcd-role}"
PERMISSIONS: Final = ("READ", "WRITE", "READWRITE")

USER_EXISTS: Final = (REFUSED, "etcdserver: user name already exists")
NO_SUCH_USER: Final = (REFUSED, "etcdserver: user name not found")
ROLE_EXISTS: Final = (REFUSED, "etcdserver: role name already exists")
NO_SUCH_ROLE: Final = (REFUSED, "etcdserver: role name not found")
ROLE_NOT_GRANTED: Final = (REFUSED, "etcdserver: role is not granted to the user")
PERMISSION_NOT_GRANTED: Final = (REFUSED, "etcdserver: permission is not granted to the role")
ROOT_IS_FIXED: Final = (INVALID, "etcdserver: invalid auth management")
NOT_A_PREFIX: Final = (INVALID, "etcdserver: twisted-kv grants permissions for prefixes only")
BY_CERTIFICATES: Final = (UNIMPLEMENTED, "etcdserver: twisted-kv has authentication if its servers have certificates")
NOT_HERE: Final = (UNIMPLEMENTED, "etcdserver: a member of a group may not change users: use twisted-kv user set")

Change = Callable[[ControllerClerk, Users, Fields], Awaitable[None]]


class UserCalls:
    """Handles the user and role calls, which only administrators may make.

    Args:
        admin_of: returns the ControllerClerk for a caller. It is None if this server may not change users.

    Attributes:
        calls: the handlers by path. Each takes the caller and the request, and returns a response without a header.
    """

    def __init__(self, space: Space, access: AccessControl, admin_of: Callable[[str], ControllerClerk] | None) -> None:
        self._space = space
        self._access = access
        self._admin_of = admin_of
        self._lock = DeferredLock()
        queries: Mapping[str, Callable[[Users, Fields], dict[str, Any]]] = {
            "enable": partial(self._switch, True),
            "disable": partial(self._switch, False),
            "user/get": self._get_user,
            "user/list": self._list_users,
            "role/get": self._get_role,
            "role/list": self._list_roles,
        }
        changes: Mapping[str, Change] = {
            "user/add": self._add_user,
            "user/changepw": self._change_secret,
            "user/delete": self._delete_user,
            "user/grant": self._grant_role,
            "user/revoke": self._revoke_role,
            "role/add": self._add_role,
            "role/delete": self._delete_role,
            "role/grant": self._grant_permission,
            "role/revoke": self._revoke_permission,
        }
        self.calls: dict[str, Callable[[str, Fields], Awaitable[dict[str, Any]]]] = {
            **{f"/v3/auth/{path}": partial(self._query, query) for path, query in queries.items()},
            **{f"/v3/auth/{path}": partial(self._change, change) for path, change in changes.items()},
        }

    async def _query(
        self, query: Callable[[Users, Fields], dict[str, Any]], caller: str, asked: Fields
    ) -> dict[str, Any]:
        return query(await self._read_users(caller), asked)

    async def _change(self, change: Change, caller: str, asked: Fields) -> dict[str, Any]:
        async with self._lock:
            users = await self._read_users(caller)
            if self._admin_of is None:
                raise EtcdError(*NOT_HERE)
            await change(self._admin_of(caller), users, asked)
        return {}

    async def _read_users(self, caller: str) -> Users:
        """Return the user table. With authentication, servers may not query it, so use this server's copy."""
        if self._admin_of is not None and not self._access.is_enabled:
            return await self._admin_of(caller).users()
        users = self._access.users()
        if not isinstance(users.refusal(""), NotAuthorized):
            raise EtcdError(*NO_LEADER)
        if not users.has_all_permissions(caller):
            raise EtcdError(*PERMISSION_DENIED)
        return users

    def _switch(self, enables: bool, users: Users, asked: Fields) -> dict[str, Any]:
        if enables != self._access.is_enabled:
            raise EtcdError(*BY_CERTIFICATES)
        return {}

    # ── users ──────────────────────────────────────────────────────────────────────────────────────

    def _get_user(self, users: Users, asked: Fields) -> dict[str, Any]:
        user = _find_user(users, asked.text("name"))
        return message(roles=sorted([*map(_role_name, _roles_of(users, user)), *[ROOT] * user.admin]))

    def _list_users(self, users: Users, asked: Fields) -> dict[str, Any]:
        return message(users=[user.name for user in users.users if not user.name.endswith(ROLE_SUFFIX)])

    async def _add_user(self, admin: ControllerClerk, users: Users, asked: Fields) -> None:
        name = asked.text("name")
        if name in users.by_name:
            raise EtcdError(*USER_EXISTS)
        if name.endswith(ROLE_SUFFIX):
            raise EtcdError(INVALID, f"etcdserver: names that end with {ROLE_SUFFIX} are those of roles")
        await admin.set_user(name, verifier=await self._verifier(asked))

    async def _change_secret(self, admin: ControllerClerk, users: Users, asked: Fields) -> None:
        user, verifier = _find_user(users, asked.text("name")), await self._verifier(asked)
        await admin.set_user(user.name, reads=user.reads, writes=user.writes, admin=user.admin, verifier=verifier)

    async def _delete_user(self, admin: ControllerClerk, users: Users, asked: Fields) -> None:
        await admin.remove_user(_find_user(users, asked.text("name")).name)

    async def _grant_role(self, admin: ControllerClerk, users: Users, asked: Fields) -> None:
        user, name = _find_user(users, asked.text("user")), asked.text("role")
        granted = replace(user, admin=True) if name == ROOT else _with_roles(user, (), [_find_role(users, name)])
        await _store(admin, user, granted)

    async def _revoke_role(self, admin: ControllerClerk, users: Users, asked: Fields) -> None:
        user, name = _find_user(users, asked.text("name")), asked.text("role")
        if name == ROOT and user.admin:
            await _store(admin, user, replace(user, admin=False))
        elif name in map(_role_name, _roles_of(users, user)):
            await _store(admin, user, _with_other_role(users, user, _find_role(users, name), None))
        else:
            raise EtcdError(*ROLE_NOT_GRANTED)

    async def _verifier(self, asked: Fields) -> Verifier | None:
        """Return the verifier for a request's password, or None if the user must log in with a certificate."""
        if asked.text("hashedPassword"):
            raise EtcdError(INVALID, "etcdserver: twisted-kv needs the password, not its hash")
        options, secret = asked.message("options") or Fields({}), asked.text("password")
        if not secret or options.flag("no_password"):
            return None
        if len(secret) > SECRET_CHARACTERS_MAX:
            raise EtcdError(INVALID, f"etcdserver: a password has at most {SECRET_CHARACTERS_MAX} characters")
        salt = os.urandom(scram.SALT_BYTES)
        verifier: Verifier = await self._access.run_in_thread(lambda: scram.make_verifier(secret, salt))
        return verifier

    # ── roles ──────────────────────────────────────────────────────────────────────────────────────

    def _get_role(self, users: Users, asked: Fields) -> dict[str, Any]:
        name, everything = asked.text("role"), (self._space.prefix,)
        role = User(ROOT, reads=everything, writes=everything) if name == ROOT else _find_role(users, name)
        found = []
        for prefix in sorted({*role.reads, *role.writes}):
            if prefix.startswith(self._space.prefix):
                key, kind = self._space.key_of(prefix), (prefix in role.reads) + 2 * (prefix in role.writes) - 1
                found.append(message(permType=kind and PERMISSIONS[kind], key=key or FROM_KEY, range_end=_end_of(key)))
        return message(perm=found)

    def _list_roles(self, users: Users, asked: Fields) -> dict[str, Any]:
        return message(roles=sorted({ROOT, *[_role_name(u) for u in users.users if u.name.endswith(ROLE_SUFFIX)]}))

    async def _add_role(self, admin: ControllerClerk, users: Users, asked: Fields) -> None:
        name = asked.text("name")
        if name + ROLE_SUFFIX in users.by_name:
            raise EtcdError(*ROLE_EXISTS)
        if name != ROOT:
            await admin.set_user(name + ROLE_SUFFIX)

    async def _delete_role(self, admin: ControllerClerk, users: Users, asked: Fields) -> None:
        role = _find_role(users, asked.text("role"))
        for user in _members_of(users, role):
            await _store(admin, user, _with_other_role(users, user, role, None))
        await admin.remove_user(role.name)

    async def _grant_permission(self, admin: ControllerClerk, users: Users, asked: Fields) -> None:
        role, permission = _find_role(users, asked.text("name")), asked.message("perm") or Fields({})
        prefix = self._prefix_of(permission)
        if prefix is None:
            raise EtcdError(*NOT_A_PREFIX)
        await _set_permission(admin, users, role, prefix, permission.choice("permType", PERMISSIONS))

    async def _revoke_permission(self, admin: ControllerClerk, users: Users, asked: Fields) -> None:
        role, prefix = _find_role(users, asked.text("role")), self._prefix_of(asked)
        if prefix is None or prefix not in (*role.reads, *role.writes):
            raise EtcdError(*PERMISSION_NOT_GRANTED)
        await _set_permission(admin, users, role, prefix, "")

    def _prefix_of(self, asked: Fields) -> str | None:
        """Return the stored prefix that a range covers, or None if it is not a prefix range."""
        key, end = asked.octets("key"), asked.octets("range_end")
        if key == end == FROM_KEY:
            key = b""
        return self._space.prefix + key.decode("latin-1") if end == _end_of(key) else None


async def _set_permission(admin: ControllerClerk, users: Users, role: User, prefix: str, kind: str) -> None:
    """Set the permission of a role and its members for a prefix. An empty ``kind`` revokes it."""
    reads = {*role.reads} - {prefix} | ({prefix} if "READ" in kind else set())
    writes = {*role.writes} - {prefix} | ({prefix} if "WRITE" in kind else set())
    new = replace(role, reads=tuple(sorted(reads)), writes=tuple(sorted(writes)))
    common = replace(role, reads=tuple(reads & {*role.reads}), writes=tuple(writes & {*role.writes}))
    members = [
        await _store(admin, user, _with_other_role(users, user, role, common)) for user in _members_of(users, role)
    ]
    await _store(admin, role, new)
    for user in members:
        await _store(admin, user, _with_roles(user, (), [new]))


async def _store(admin: ControllerClerk, old: User, new: User) -> User:
    """Store a user's or role's new permissions if they differ from the old ones, and return ``new``."""
    if new != old:
        await admin.set_user(new.name, reads=new.reads, writes=new.writes, admin=new.admin, keep_secret=True)
    return new


def _with_other_role(users: Users, user: User, old: User, new: User | None) -> User:
    """Return a user with one role replaced or removed. Permissions that the user's other roles have are kept."""
    others = [role for role in _roles_of(users, user) if role.name != old.name]
    return _with_roles(user, [old], others if new is None else [*others, new])


def _with_roles(user: User, removed: Iterable[User], added: Iterable[User]) -> User:
    reads, writes = {*user.reads}, {*user.writes}
    for role in removed:
        reads -= {*role.reads, MEMBER_PREFIX + _role_name(role)}
        writes -= {*role.writes}
    for role in added:
        reads |= {*role.reads, MEMBER_PREFIX + _role_name(role)}
        writes |= {*role.writes}
    return replace(user, reads=tuple(sorted(reads)), writes=tuple(sorted(writes)))


def _find_user(users: Users, name: str) -> User:
    if name not in users.by_name or name.endswith(ROLE_SUFFIX):
        raise EtcdError(*NO_SUCH_USER)
    return users.by_name[name]


def _find_role(users: Users, name: str) -> User:
    if name == ROOT or name + ROLE_SUFFIX not in users.by_name:
        raise EtcdError(*(ROOT_IS_FIXED if name == ROOT else NO_SUCH_ROLE))
    return users.by_name[name + ROLE_SUFFIX]


def _role_name(role: User) -> str:
    return role.name.removesuffix(ROLE_SUFFIX)


def _roles_of(users: Users, user: User) -> list[User]:
    names = [each.removeprefix(MEMBER_PREFIX) + ROLE_SUFFIX for each in user.reads if each.startswith(MEMBER_PREFIX)]
    return [users.by_name[name] for name in names if name in users.by_name]


def _members_of(users: Users, role: User) -> list[User]:
    return [user for user in users.users if MEMBER_PREFIX + _role_name(role) in user.reads]


def _end_of(prefix: bytes) -> bytes:
    """Return the end of the range of all keys with a prefix.

    >>> _end_of(b"job/"), _end_of(b"") == FROM_KEY
    (b'job0', True)
    """
    start = prefix.rstrip(b"\xff")
    return start[:-1] + bytes([start[-1] + 1]) if start else FROM_KEY
