from pathlib import Path
from typing import Any

import pytest

from twisted_kv.settings.option_values import read_client_endpoint, read_directory, read_flag, read_server_endpoint
from twisted_kv.settings.server_settings import BadSettings, settings_from


def refused(**config: Any) -> str:
    """Return the error for a configuration file of a kv-node."""
    with pytest.raises(BadSettings) as caught:
        settings_from("node", {}, {"data": "d"} | {name.replace("_", "-"): value for name, value in config.items()})
    assert "\n" not in str(caught.value)
    return str(caught.value)


@pytest.mark.parametrize(
    ("config", "line"),
    [
        ({"data": 3}, "--data: 3 is a number, not text: write text in quotes"),
        ({"data": True}, "--data: true is a boolean, not text: write text in quotes"),
        ({"data": ["d"]}, '--data: ["d"] is an array, not text: write text in quotes'),
        ({"data": ""}, "--data: it is empty"),
        ({"log_format": ""}, "--log-format: it is empty"),
        ({"log_format": 3}, "--log-format: 3 is a number, not text: write text in quotes"),
        ({"insecure": "true"}, "--insecure: 'true' is text: write true without quotes"),
        ({"shards": 1.5}, "--shards: 1.5 is not a whole number"),
        ({"shards": "many"}, "--shards: 'many' is not a number"),
    ],
)
def test_the_error_names_the_wrong_type(config: dict[str, Any], line: str) -> None:
    assert refused(**config) == line


def test_a_single_peer_must_be_an_array() -> None:
    with pytest.raises(BadSettings, match=r"--peer: one text, not an array: write \['1=tcp:a:1'\]$"):
        settings_from("controller", {}, {"node": 1, "data": "d", "listen": "tcp:1", "peer": "1=tcp:a:1"})


@pytest.mark.parametrize(
    ("listen", "suggested"),
    [
        (7000, "tcp:7000:interface=127.0.0.1"),
        ("7000", "tcp:7000:interface=127.0.0.1"),
        ("tcp:127.0.0.1:7000", "tcp:7000:interface=127.0.0.1"),
        ("192.0.2.1:7000", "tcp:7000:interface=192.0.2.1"),
        ("localhost:7000", "tcp:7000:interface=127.0.0.1"),
        ("tcp:kv1.example.org:7000", "tcp:7000:interface=ADDRESS"),
        ("tcp:[::1]:7000", r"tcp:7000:interface=\:\:1"),
    ],
)
def test_a_client_address_gets_the_form_for_servers(listen: Any, suggested: str) -> None:
    assert refused(listen=listen).endswith(f"; a server binds {suggested}")
    assert refused(web=listen).endswith(f"; a server binds {suggested}")
    if "ADDRESS" not in suggested:
        assert read_server_endpoint(suggested) == suggested


@pytest.mark.parametrize("text", ["tcp:x", "tcp:7000:backlog=x", "unix:/x:mode=zz", "tcp:", "tcp:127.0.0.1:7000"])
def test_errors_do_not_quote_python(text: str) -> None:
    with pytest.raises(ValueError) as caught:
        read_server_endpoint(text)
    assert "is not a number" in str(caught.value) and "int()" not in str(caught.value)
    with pytest.raises(ValueError) as caught:
        read_client_endpoint("tcp:a:x")
    assert "'x' is not a number" in str(caught.value) and "int()" not in str(caught.value)


def test_a_tilde_is_expanded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert read_directory("~/kv") == tmp_path / "kv"
    assert read_directory("kv") == Path.cwd() / "kv"


def test_flags_are_booleans() -> None:
    assert read_flag(True) is True
    with pytest.raises(ValueError, match="'yes' is neither true nor false"):
        read_flag("yes")
