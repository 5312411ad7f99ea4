"""The methods of etcd's gRPC services, and their messages in Protocol Buffers.

The message classes are built from a table at import time, so they work with any version of the protobuf package. Only
field numbers and types are sent, so messages with the same structure share one entry.

Source of names and numbers: rpc.proto, kv.proto, auth.proto, v3lock.proto and v3election.proto of etcd 3.5.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from twisted_kv.listeners.etcd.errors import INTERNAL, EtcdError
from twisted_kv.listeners.etcd.messages import Fields, Many, long_fields
from twisted_kv.state_machine.slices import Work

_WITH_LENGTH: Final = 2
"""The wire type of a nested message."""

_MESSAGES: Final = {
    "Empty": "",
    "Header": "cluster_id:uint64 member_id:uint64 revision raft_term:uint64",
    "Done": "header:Header",
    # Keys.
    "KeyValue": "key:bytes create_revision mod_revision version value:bytes lease",
    "Range": "key:bytes range_end:bytes limit revision sort_order:NONE|ASCEND|DESCEND "
    "sort_target:KEY|VERSION|CREATE|MOD|VALUE serializable:bool keys_only:bool count_only:bool "
    "min_mod_revision max_mod_revision min_create_revision max_create_revision",
    "RangeAnswer": "header:Header kvs:*KeyValue more:bool count",
    "Put": "key:bytes value:bytes lease prev_kv:bool ignore_value:bool ignore_lease:bool",
    "PutAnswer": "header:Header prev_kv:KeyValue",
    "Delete": "key:bytes range_end:bytes prev_kv:bool",
    "DeleteAnswer": "header:Header deleted prev_kvs:*KeyValue",
    "Compare": "result:EQUAL|GREATER|LESS|NOT_EQUAL target:VERSION|CREATE|MOD|VALUE|LEASE key:bytes version "
    "create_revision mod_revision value:bytes lease range_end:bytes=64",
    "Operation": "request_range:Range request_put:Put request_delete_range:Delete request_txn:Txn",
    "Result": "response_range:RangeAnswer response_put:PutAnswer response_delete_range:DeleteAnswer "
    "response_txn:TxnAnswer",
    "Txn": "compare:*Compare success:*Operation failure:*Operation",
    "TxnAnswer": "header:Header succeeded:bool responses:*Result",
    "Revision": "revision",
    # Watches.
    "Watch": "create_request:CreateWatch cancel_request:CancelWatch progress_request:Empty",
    "CreateWatch": "key:bytes range_end:bytes start_revision progress_notify:bool filters:*NOPUT|NODELETE prev_kv:bool "
    "watch_id",
    "CancelWatch": "watch_id",
    "Event": "type:PUT|DELETE kv:KeyValue prev_kv:KeyValue",
    "WatchAnswer": "header:Header watch_id created:bool canceled:bool compact_revision cancel_reason:string "
    "events:*Event=11",
    # Leases.
    "Grant": "TTL ID",
    "Lease": "ID keys:bool",
    "LeaseAnswer": "header:Header ID TTL grantedTTL keys:*bytes",
    "Leases": "header:Header leases:*Lease",
    # Locks and elections.
    "Enter": "name:bytes lease value:bytes",
    "LockAnswer": "header:Header key:bytes",
    "Unlock": "key:bytes",
    "LeaderKey": "name:bytes key:bytes rev lease",
    "CampaignAnswer": "header:Header leader:LeaderKey",
    "Proclaim": "leader:LeaderKey value:bytes",
    "LeaderAnswer": "header:Header kv:KeyValue",
    # Servers.
    "Member": "ID:uint64 name:string peerURLs:*string clientURLs:*string",
    "Members": "header:Header members:*Member",
    "Status": "header:Header version:string dbSize leader:uint64 raftIndex:uint64 errors:*string=8 dbSizeInUse=9 "
    "storageVersion:string=11 dbSizeQuota=12",
    "Alarm": "action:GET|ACTIVATE|DEACTIVATE",
    "Hash": "header:Header hash:uint32 compact_revision hash_revision",
    "Health": "status:UNKNOWN|SERVING|NOT_SERVING",
    # Users and roles.
    "Login": "name:string password:string options:UserOptions hashedPassword:string",
    "UserOptions": "no_password:bool",
    "NewPassword": "name:string password:string hashedPassword:string",
    "Token": "header:Header token:string",
    "AuthStatus": "header:Header enabled:bool authRevision:uint64",
    "Name": "name:string role:string",
    "GrantRole": "user:string role:string",
    "Role": "role:string key:bytes range_end:bytes",
    "Permission": "permType:READ|WRITE|READWRITE key:bytes range_end:bytes",
    "GrantPermission": "name:string perm:Permission",
    "Permissions": "header:Header perm:*Permission",
    "Users": "header:Header users:*string",
    "Roles": "header:Header roles:*string",
}
"""Each message's fields, as ``NAME[:[*]TYPE][=NUMBER]``. The defaults are int64 and the position; * means repeated."""

_SERVICES: Final = {
    "etcdserverpb.KV": {
        "Range": "kv/range Range RangeAnswer",
        "Put": "kv/put Put PutAnswer",
        "DeleteRange": "kv/deleterange Delete DeleteAnswer",
        "Txn": "kv/txn Txn TxnAnswer",
        "Compact": "kv/compaction Revision Done",
    },
    "etcdserverpb.Watch": {"Watch": "watch Watch WatchAnswer"},
    "etcdserverpb.Lease": {
        "LeaseGrant": "lease/grant Grant LeaseAnswer",
        "LeaseRevoke": "lease/revoke Lease Done",
        "LeaseKeepAlive": "lease/keepalive Lease LeaseAnswer",
        "LeaseTimeToLive": "lease/timetolive Lease LeaseAnswer",
        "LeaseLeases": "lease/leases Empty Leases",
    },
    "v3lockpb.Lock": {"Lock": "lock/lock Enter LockAnswer", "Unlock": "lock/unlock Unlock Done"},
    "v3electionpb.Election": {
        "Campaign": "election/campaign Enter CampaignAnswer",
        "Proclaim": "election/proclaim Proclaim Done",
        "Leader": "election/leader Enter LeaderAnswer",
        "Observe": "election/observe Enter LeaderAnswer",
        "Resign": "election/resign Proclaim Done",
    },
    "etcdserverpb.Cluster": {"MemberList": "cluster/member/list Empty Members"},
    "etcdserverpb.Maintenance": {
        "Status": "maintenance/status Empty Status",
        "Alarm": "maintenance/alarm Alarm Done",
        "Defragment": "maintenance/defragment Empty Done",
        "Hash": "maintenance/hash Empty Hash",
        "HashKV": "maintenance/hashkv Revision Hash",
    },
    "grpc.health.v1.Health": {
        "Check": "maintenance/health Empty Health",
        "Watch": "maintenance/health/watch Empty Health",
    },
    "etcdserverpb.Auth": {
        "Authenticate": "auth/authenticate Login Token",
        "AuthStatus": "auth/status Empty AuthStatus",
        "AuthEnable": "auth/enable Empty Done",
        "AuthDisable": "auth/disable Empty Done",
        "UserAdd": "auth/user/add Login Done",
        "UserGet": "auth/user/get Name Roles",
        "UserList": "auth/user/list Empty Users",
        "UserDelete": "auth/user/delete Name Done",
        "UserChangePassword": "auth/user/changepw NewPassword Done",
        "UserGrantRole": "auth/user/grant GrantRole Done",
        "UserRevokeRole": "auth/user/revoke Name Done",
        "RoleAdd": "auth/role/add Name Done",
        "RoleGet": "auth/role/get Role Permissions",
        "RoleList": "auth/role/list Empty Roles",
        "RoleDelete": "auth/role/delete Role Done",
        "RoleGrantPermission": "auth/role/grant GrantPermission Done",
        "RoleRevokePermission": "auth/role/revoke Role Done",
    },
}
"""Maps service → method → its JSON API path after /v3/, its request message and its response message."""


class ProtobufFields(Fields):
    """The fields of a decoded protobuf message, whose types need no validation."""

    def __init__(self, decoded: Any) -> None:
        self._values = {field.name: value for field, value in decoded.ListFields()}

    def octets(self, name: str) -> bytes:
        value: bytes = self._value(name, b"")
        return value

    def message(self, name: str) -> Fields | None:
        value = self._values.get(name)
        return None if value is None else ProtobufFields(value)

    def messages(self, name: str) -> list[Fields]:
        return [*map(ProtobufFields, self._list(name))]

    def _list(self, name: str) -> list[Any]:
        return [*self._value(name, ())]

    def _value(self, name: str, default: Any) -> Any:
        return self._values.get(name, default)


class Method(NamedTuple):
    """A method of a service.

    Attributes:
        path: the same call's path in the JSON API, by which the gateway identifies it.
        request, answer: the classes of its request and response messages.
    """

    path: str
    request: Any
    answer: Any

    def decode(self, data: bytes) -> Fields:
        """Return the fields of a request."""
        try:
            return ProtobufFields(self.request.FromString(data))
        except DecodeError, UnicodeDecodeError:
            raise EtcdError(INTERNAL, "grpc: the request is not a valid message") from None

    def encode(self, answer: Mapping[str, Any]) -> bytes:
        """Encode a response."""
        encoded: bytes = self.answer(**answer).SerializeToString()
        return encoded

    def append(self, answer: Mapping[str, Any], into: bytearray) -> Work[None]:
        """Encode a response, which may contain a Many, and append it to ``into``."""
        return _append(self.answer, answer, into)


def _append(kind: Any, answer: Mapping[str, Any], into: bytearray) -> Work[None]:
    """Encode and append a message of class ``kind``. Protobuf merges concatenated messages into one."""
    long = long_fields(answer)
    short = {name: value for name, value in answer.items() if name not in long} if long else answer
    into += kind(**short).SerializeToString()
    for name, value in long.items():
        if type(value) is Many:
            yield from value.encode(partial(_encode_field, kind, name), into)
            continue
        field = kind.DESCRIPTOR.fields_by_name[name]
        for each in value if type(value) is list else [value]:
            inner = bytearray()
            yield from _append(message_factory.GetMessageClass(field.message_type), each, inner)
            into += _varint(field.number << 3 | _WITH_LENGTH) + _varint(len(inner))
            into += inner
            yield 16 * len(inner)


def _encode_field(kind: Any, name: str, value: Any) -> bytes:
    encoded: bytes = kind(**{name: value}).SerializeToString()
    return encoded


def _varint(number: int) -> bytes:
    """Encode a number as a varint. Source: https://protobuf.dev/programming-guides/encoding."""
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _varint(number >> 7)


def _describe(described: Any, fields: str) -> None:
    """Add fields to a message's descriptor, given the message's line in ``_MESSAGES``."""
    for place, text in enumerate(fields.split(), 1):
        declaration, _, number = text.partition("=")
        name, _, kind = declaration.partition(":")
        field = described.field.add(name=name, number=int(number or place))
        field.label = field.LABEL_REPEATED if kind.startswith("*") else field.LABEL_OPTIONAL
        kind = kind.removeprefix("*") or "int64"
        if "|" in kind:
            values = [{"name": value, "number": at} for at, value in enumerate(kind.split("|"))]
            described.enum_type.add(name=f"Enum{place}", value=values)
            field.type, field.type_name = field.TYPE_ENUM, f".{described.name}.Enum{place}"
        elif kind in _MESSAGES:
            field.type, field.type_name = field.TYPE_MESSAGE, f".{kind}"
        else:
            field.type = getattr(field, f"TYPE_{kind.upper()}")


def _make_methods() -> dict[bytes, Method]:
    file = descriptor_pb2.FileDescriptorProto(name="etcd", syntax="proto3")
    for name, fields in _MESSAGES.items():
        _describe(file.message_type.add(name=name), fields)
    # Avoid the default pool, in which an etcd client in the same process may have registered the same names.
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    methods = {}
    for service, lines in _SERVICES.items():
        for name, line in lines.items():
            path, *messages = line.split()
            request, answer = (message_factory.GetMessageClass(pool.FindMessageTypeByName(each)) for each in messages)
            methods[f"/{service}/{name}".encode()] = Method(f"/v3/{path}", request, answer)
    return methods


METHODS: Final[Mapping[bytes, Method]] = _make_methods()
"""The methods, by HTTP/2 path."""
