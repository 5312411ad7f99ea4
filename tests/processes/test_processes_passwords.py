"""Configuration management repeats ``user set --secret-from``, which must not interrupt the user's clients."""

from contextlib import ExitStack
from pathlib import Path

import pytest
import redis

from tests.support.certificates import Certificates
from tests.support.real_processes import LIMIT_SECONDS, RealServers, run_kv
from twisted_kv.operations.admin.local_cluster import free_ports
from twisted_kv.settings.credentials import Credentials

pytestmark = [pytest.mark.process, pytest.mark.long]


def tls_options(own: Credentials) -> list[str]:
    return [f"--tls-ca={own.authority}", f"--tls-cert={own.certificate}", f"--tls-key={own.key}"]


def test_only_a_changed_password_ends_a_subscription(tmp_path: Path, real_servers: RealServers) -> None:
    certificates, (port, redis_port) = Certificates(tmp_path), free_ports(2)
    listener = f"--redis=tcp:{redis_port}:interface=127.0.0.1"
    real_servers.start_node(*tls_options(certificates.of("node/1")), listener, port=port)
    admin = ["-c", f"tls:127.0.0.1:{port}", "--timeout=120", *tls_options(certificates.of("admin/alice"))]

    def set_password(password: str) -> None:
        run_kv(*admin, "user", "set", "app", "--reads=", "--writes=", "--secret-from=-", input=password, status=0)

    def connect() -> redis.SSLConnection:
        """Unlike a client, a connection does not reconnect by itself while it reads."""
        login = {"username": "app", "password": "first", "ssl_ca_certs": certificates.ca}
        connection = redis.SSLConnection(host="127.0.0.1", port=redis_port, socket_timeout=LIMIT_SECONDS, **login)
        stack.callback(connection.disconnect)
        return connection

    set_password("first")
    with ExitStack() as stack:
        subscriber, publisher = connect(), connect()
        subscriber.send_command("SUBSCRIBE", "news")
        subscriber.read_response(push_request=True)
        set_password("first")
        publisher.send_command("PUBLISH", "news", "hello")
        assert subscriber.read_response(push_request=True) == [b"message", b"news", b"hello"]
        set_password("second")
        with pytest.raises(redis.ConnectionError):
            subscriber.read_response(push_request=True)
    assert "the password is wrong" not in real_servers.log("node"), "a change is no failed login"
