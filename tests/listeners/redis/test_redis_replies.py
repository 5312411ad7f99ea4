from twisted_kv.errors import KeyTooLong, OutcomeUnknown, Overloaded, Unavailable
from twisted_kv.listeners.redis import replies
from twisted_kv.listeners.redis.replies import NO_ARRAY, RedisError, encode, translated


def test_the_versions_differ_in_maps_and_missing_values() -> None:
    reply = [{b"a": "OK"}, None, NO_ARRAY]
    assert encode(reply, 2) == b"*3\r\n*2\r\n$1\r\na\r\n+OK\r\n$-1\r\n*-1\r\n"
    assert encode(reply, 3) == b"*3\r\n%1\r\n$1\r\na\r\n+OK\r\n_\r\n_\r\n"


def test_an_error_is_one_line() -> None:
    """It can contain words of the client, which must not become a reply of their own."""
    assert encode(RedisError("ERR 'a\r\n+OK'"), 2) == b"-ERR 'a  +OK'\r\n"


def test_a_reply_is_limited() -> None:
    limit = replies.REPLY_BYTES_MAX
    assert encode([bytes(limit // 2)] * 2, 2) == b"-ERR the reply has more than %d bytes\r\n" % limit


def test_only_definite_errors_become_replies() -> None:
    errors = [Unavailable("a"), Overloaded("b"), KeyTooLong("c")]
    assert [str(translated(error)) for error in errors] == ["TRYAGAIN a", "TRYAGAIN b", "ERR c"]
    unknown = OutcomeUnknown("lost")
    assert translated(unknown) is unknown
