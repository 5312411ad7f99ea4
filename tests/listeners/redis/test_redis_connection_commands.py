import re

from tests.listeners.redis.simulated_redis import Connection, SimulatedRedis


def test_hello_changes_the_protocol_from_its_own_reply_on(client: Connection) -> None:
    before, hello, after = client.ask_all("CONFIG GET sav?", "HELLO 3 SETNAME web", "CONFIG GET sav?")
    assert (before, hello[b"proto"], after) == ([b"save", b""], 3, {b"save": b""})
    client.check(
        ("CLIENT GETNAME", b"web"),
        ("HELLO 4", "-NOPROTO unsupported protocol version"),
        ("HELLO 2 AUTH x", "-ERR Syntax error in HELLO option 'AUTH'"),
        ("HELLO 2 X", "-ERR Syntax error in HELLO option 'X'"),
        ("CLIENT SETINFO LIB-NAME lib", "OK"),
        (["CLIENT", "SETNAME", "a b"], "-ERR Client names cannot contain spaces, newlines or special characters."),
    )
    client.send("CLIENT LIST")
    assert re.fullmatch(
        rb"=\d+\r\ntxt:id=.* name=web lib-name=lib lib-ver= flags=N db=1 resp=3\n\r\n", client.transport.value()
    )
    client.transport.clear()
    assert client.ask("CLIENT MAINT_NOTIFICATIONS on").startswith("-ERR unknown subcommand")


def test_databases_are_separate(client: Connection) -> None:
    client.check(("SET a 1", "OK"), ("SELECT 16", "-ERR DB index is out of range"), ("GET a", b"1"))
    assert client.ask_all("SELECT 10", "GET a", "SELECT 1", "MULTI", "RESET", "GET a")[1::4] == [None, None]


def test_nothing_is_executed_after_quit(server: SimulatedRedis, client: Connection) -> None:
    assert client.ask_all("SET a 1", "QUIT", "SET a 2") == ["OK", "OK"]
    assert not client.transport.connected
    assert server.connect(1).ask("GET a") == b"1"


def test_info(client: Connection) -> None:
    assert client.ask("INFO clients") == b"# Clients\r\nconnected_clients:1\r\nmaxclients:800\r\nblocked_clients:0\r\n"
    assert b"\r\ntotal_commands_processed:2\r\n" in client.ask("INFO")
