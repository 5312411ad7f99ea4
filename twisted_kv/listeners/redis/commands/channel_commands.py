"""The publish/subscribe commands (https://redis.io/docs/latest/commands/?group=pubsub)."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from twisted_kv.common.constants import KEY_BYTES_MAX
from twisted_kv.errors import NotAuthorized
from twisted_kv.listeners.redis.commands.discovery_commands import follow_master
from twisted_kv.listeners.redis.execution.channels import PATTERN, PLAIN, SHARDED, SWITCH_CHANNEL, key_of_channel
from twisted_kv.listeners.redis.execution.jobs import Command
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.listeners.redis.patterns import Pattern
from twisted_kv.listeners.redis.replies import RedisError, Reply, Shaped
from twisted_kv.listeners.redis.state import RedisClient
from twisted_kv.state_machine.users import missing_right_text

SUBSCRIPTIONS_MAX: Final = 100_000
"""The maximum number of subscriptions per connection."""
RESERVED_PATTERNS: Final = 1000
FEW_PATTERNS: Final = 16
"""A connection with at most this many patterns may use a reserve beyond the listener's limit.

One client therefore cannot lock out the others.
"""


def publish(kind: str, client: RedisClient, view: View, channel: bytes, content: bytes) -> Reply:
    """PUBLISH and SPUBLISH channel message"""
    view.messages.append((kind, channel, content))
    return len(client.listener.shared.channels.receivers(kind, channel))


async def subscribe(kind: str, client: RedisClient, *names: bytes) -> Reply:
    """SUBSCRIBE, PSUBSCRIBE and SSUBSCRIBE name…"""
    shared = client.listener.shared
    channels = shared.channels
    if max(map(len, names)) > KEY_BYTES_MAX:
        raise RedisError(f"ERR a channel or a pattern has at most {KEY_BYTES_MAX} bytes")
    if sum(map(len, client.subscriptions.values())) + len(names) > SUBSCRIPTIONS_MAX:
        raise RedisError(f"ERR a connection can have {SUBSCRIPTIONS_MAX} subscriptions")
    reserve = RESERVED_PATTERNS if len(client.subscriptions.get(PATTERN, ())) + len(names) <= FEW_PATTERNS else 0
    if kind == PATTERN and len(channels.subscribers[PATTERN]) + len(names) > shared.settings.patterns_max + reserve:
        raise RedisError(f"ERR the clients of a server can subscribe to {shared.settings.patterns_max} patterns")
    patterns: dict[bytes, Pattern] = {}
    if kind == PATTERN:
        patterns = await shared.background.run_in_thread(lambda: {name: Pattern(name) for name in names})
    checked = [patterns[name].prefix if patterns else name for name in names if name != SWITCH_CHANNEL]
    if not all(client.may_read(key_of_channel(name)) for name in checked):
        raise NotAuthorized(missing_right_text(client.caller, "read this channel"))
    await channels.listen()
    replies: list[Reply] = []
    for name in () if client.is_leaving else names:
        channels.add(kind, name, client, patterns.get(name))
        client.subscriptions.setdefault(kind, {})[name] = None
        replies.append(_confirmation(client, kind, "subscribe", name))
    if SWITCH_CHANNEL in names or any(pattern.matches(SWITCH_CHANNEL) for pattern in patterns.values()):
        follow_master(client.listener)
    return Shaped("several", replies)


def unsubscribe(kind: str, client: RedisClient, *names: bytes) -> Reply:
    """UNSUBSCRIBE, PUNSUBSCRIBE and SUNSUBSCRIBE [name…]"""
    own = client.subscriptions.get(kind, {})
    replies: list[Reply] = []
    for name in names or [*own]:
        if name in own:
            del own[name]
            client.listener.shared.channels.remove(kind, name, client)
        replies.append(_confirmation(client, kind, "unsubscribe", name))
    if not own:
        client.subscriptions.pop(kind, None)
    return Shaped("several", replies or [_confirmation(client, kind, "unsubscribe", None)])


def list_channels(kind: str, client: RedisClient, text: bytes = b"*", *words: bytes) -> Reply:
    """PUBSUB CHANNELS and PUBSUB SHARDCHANNELS [pattern]"""
    if words:
        raise RedisError("ERR this subcommand takes at most one pattern")
    names = filter(Pattern(text).matches, client.listener.shared.channels.subscribers[kind])
    return [name for name in names if client.may_read(key_of_channel(name))]


def count_subscribers(kind: str, client: RedisClient, *names: bytes) -> Reply:
    """PUBSUB NUMSUB and PUBSUB SHARDNUMSUB [channel…]"""
    subscribers = client.listener.shared.channels.subscribers[kind]
    counts = [len(subscribers.get(name, ())) if client.may_read(key_of_channel(name)) else 0 for name in names]
    return [word for pair in zip(names, counts, strict=True) for word in pair]


def _confirmation(client: RedisClient, kind: str, verb: str, name: bytes | None) -> Reply:
    counted = (SHARDED,) if kind == SHARDED else (PLAIN, PATTERN)
    count = sum([len(client.subscriptions.get(each, ())) for each in counted])
    return Shaped("push", [(kind + verb).encode(), name, count])


COMMANDS: Final[dict[bytes, Command]] = {
    b"publish": Command(partial(publish, PLAIN), 3, None),
    b"spublish": Command(partial(publish, SHARDED), 3, None),
}
SUBSCRIPTION_COMMANDS: Final[Mapping[bytes, tuple[Callable[..., Reply], int]]] = {
    **{f"{kind}subscribe".encode(): (partial(subscribe, kind), -2) for kind in (PLAIN, PATTERN, SHARDED)},
    **{f"{kind}unsubscribe".encode(): (partial(unsubscribe, kind), -1) for kind in (PLAIN, PATTERN, SHARDED)},
}
SUBCOMMANDS: Final[Mapping[bytes, tuple[Callable[..., Reply], int]]] = {
    b"channels": (partial(list_channels, PLAIN), -2),
    b"shardchannels": (partial(list_channels, SHARDED), -2),
    b"numsub": (partial(count_subscribers, PLAIN), -2),
    b"shardnumsub": (partial(count_subscribers, SHARDED), -2),
    b"numpat": (lambda client: len(client.listener.shared.channels.subscribers[PATTERN]), 2),
}
"""The subcommands of PUBSUB."""
