from tests.listeners.redis.simulated_redis import Connection


def test_commands_that_are_not_served(client: Connection) -> None:
    client.check(
        ("fcall f 0", "-ERR unknown command 'fcall': twisted-kv has no functions; use EVAL"),
        ("NONE a b", "-ERR unknown command 'NONE', with args beginning with: 'a' 'b' "),
    )


def test_the_number_of_arguments_is_checked(client: Connection) -> None:
    for request in ("get", "get a b", "set a", "ping a b", "select", "config get"):
        name = "config|get" if "config" in request else request.split()[0]
        assert client.ask(request.upper()) == f"-ERR wrong number of arguments for '{name}' command"
