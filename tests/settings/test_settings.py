import re
from pathlib import Path
from typing import Any

import pytest

from twisted_kv.common.constants import LOG_BYTES_MAX_DEFAULT
from twisted_kv.settings.credentials import Credentials
from twisted_kv.settings.option_values import split_numbered
from twisted_kv.settings.server_settings import NODE_LISTEN, BadSettings, Kind, Settings, options_of, settings_from

LOOPBACK = "tcp:7001:interface=127.0.0.1"
PEERS = ["1=tcp:127.0.0.1:7001", "2=tcp:127.0.0.1:7002", "3=tcp:127.0.0.1:7003"]


TLS_PEERS = [peer.replace("tcp", "tls") for peer in PEERS]


def controller(config: dict[str, Any] | None = None, **changes: Any) -> Settings:
    given: dict[str, Any] = {"node": "1", "data": "d", "listen": LOOPBACK, "peer": PEERS}
    given |= {name.replace("_", "-"): value for name, value in changes.items()}
    return settings_from(
        "controller", {name: value for name, value in given.items() if value is not None}, config or {}
    )


def group(**changes: Any) -> Settings:
    given: dict[str, Any] = {"gid": "100", "node": "1", "data": "d", "listen": LOOPBACK, "peer": PEERS}
    given |= {"controller": ["tcp:127.0.0.1:7001"]} | changes
    return settings_from("group", given, {})


def test_the_command_line_of_a_controller() -> None:
    settings = controller()
    assert (settings.kind, settings.node, settings.listen) == ("controller", 1, LOOPBACK)
    assert dict(settings.peers) == {1: "tcp:127.0.0.1:7001", 2: "tcp:127.0.0.1:7002", 3: "tcp:127.0.0.1:7003"}
    assert settings.data == Path("d").absolute()
    assert (settings.shards, settings.value_bytes_max) == (None, None)
    assert (settings.log_bytes_max, settings.consensus, settings.insecure) == (LOG_BYTES_MAX_DEFAULT, "raft", False)


def test_the_command_line_of_a_group() -> None:
    """Lists are split at commas without a backslash; Twisted gets the parts unchanged."""
    settings = group(controller=["tcp:127.0.0.1:7001", r"tcp:127.0.0.1:7002,unix:/a\,b"])
    assert settings.gid == 100
    assert settings.controllers == ("tcp:127.0.0.1:7001", "tcp:127.0.0.1:7002", r"unix:/a\,b")


def test_a_node_needs_only_a_directory() -> None:
    settings = settings_from("node", {"data": "d"}, {})
    assert (settings.kind, settings.listen, settings.advertise, settings.node) == ("node", NODE_LISTEN, None, 1)


def test_numbers_are_split_off_at_the_first_equals_sign() -> None:
    """Endpoints contain others."""
    endpoint = "tcp:host=127.0.0.1:port=7001:timeout=3"
    assert split_numbered(f"1={endpoint}") == (1, endpoint)
    assert controller(peer=[f"1={endpoint}"]).peers[1] == endpoint


@pytest.mark.parametrize(
    "text", ["tcp:127.0.0.1:7001", "=tcp:a:1", "0=tcp:a:1", "-1=tcp:a:1", "x=tcp:a:1", "²=tcp:a:1"]
)
def test_a_peer_without_a_number_is_refused(text: str) -> None:
    with pytest.raises(BadSettings, match="--peer"):
        controller(peer=[*PEERS, text])


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"node": "4"}, "--node 4 is not among the peers"),
        ({"node": "0"}, "--node: 0 is out of range: it must be 1 or more$"),
        ({"node": "one"}, "--node"),
        ({"node": None}, "--node is missing"),
        ({"data": None}, "--data is missing"),
        ({"data": ""}, "--data"),
        ({"peer": None}, "--peer is missing"),
        ({"peer": [*PEERS, "3=tcp:127.0.0.1:7004"]}, "node 3 is listed twice"),
        ({"peer": [*PEERS, "4=tcp:127.0.0.1:7003"]}, "listed twice"),
        ({"peer": ["1=nonsense"]}, "--peer"),
        ({"listen": "nonsense"}, "--listen"),
        ({"shards": "0"}, "--shards"),
        ({"shards": "4097"}, "--shards: 4097 is out of range: it must be 1 to 4096$"),
        ({"value_bytes_max": "16777217"}, "--value-bytes-max"),
        ({"log_bytes_max": "0"}, "--log-bytes-max"),
        ({"log_bytes_max": "-2"}, "--log-bytes-max"),
        ({"consensus": "zab"}, "--consensus: 'zab' is neither raft nor paxos"),
        ({"consensus": "paxos", "peer": [*PEERS, "1000=tcp:127.0.0.1:7004"]}, "numbered below 1000"),
        ({"web": "nonsense"}, "--web"),
        ({"etcd": "nonsense"}, "--etcd"),
        ({"etcd_space": "a}b"}, "--etcd-space: 'a}b' is not a valid name: use 1 to 64 letters"),
        ({"log_format": "xml"}, "--log-format"),
        ({"requests_per_second": "0"}, "--requests-per-second: 0 is out of range"),
        ({"requests_per_second": "10"}, "--requests-per-second needs authentication"),
    ],
)
def test_wrong_options_are_reported_in_one_line(changes: dict[str, Any], line: str) -> None:
    with pytest.raises(BadSettings, match=line) as caught:
        controller(**changes)
    assert "\n" not in str(caught.value)


def test_minus_one_never_truncates_the_log() -> None:
    assert controller(log_bytes_max="-1").log_bytes_max == -1


def test_the_time_between_distant_members() -> None:
    assert group().round_trip_ms == 100
    assert group(**{"round-trip-ms": "250"}).round_trip_ms == 250
    with pytest.raises(BadSettings, match="--round-trip-ms"):
        group(**{"round-trip-ms": "0"})


def test_the_interval_of_comparisons() -> None:
    assert group().compare_seconds == 3600
    assert group(**{"compare-seconds": "-1"}).compare_seconds == -1
    for bad in ("0", "-2", "1.5"):
        with pytest.raises(BadSettings, match="--compare-seconds"):
            group(**{"compare-seconds": bad})
    with pytest.raises(BadSettings, match="unknown key"):
        settings_from("controller", {}, {"compare-seconds": 1})


@pytest.mark.parametrize("listen", ["tcp:7001", "tcp:7001:interface=0.0.0.0", "tcp:7001:interface=192.0.2.1"])
def test_listening_beyond_loopback_needs_an_option(listen: str) -> None:
    """Nothing is encrypted, so it needs --insecure."""
    with pytest.raises(BadSettings, match="--insecure"):
        controller(listen=listen)
    assert controller(listen=listen, insecure=True).listen == listen


@pytest.mark.slow
def test_tls_is_an_authority_a_certificate_and_a_key(tmp_path: Path) -> None:
    """All or none; with them a server may listen beyond loopback."""
    files = {name: tmp_path / f"{name}.pem" for name in ("tls-ca", "tls-cert", "tls-key")}
    for path in files.values():
        path.touch()
    given = {name.replace("-", "_"): str(path) for name, path in files.items()}
    given["peer"] = TLS_PEERS
    settings = controller(listen="tcp:7001", **given)
    assert settings.credentials == Credentials(files["tls-ca"], files["tls-cert"], files["tls-key"])
    assert controller().credentials is None
    for name in files:
        name = name.replace("-", "_")
        with pytest.raises(BadSettings, match=f"--{name.replace('_', '-')} missing"):
            controller(**{other: path for other, path in given.items() if other != name})
        with pytest.raises(BadSettings, match="is not a file"):
            controller(**(given | {name: str(tmp_path / "nowhere")}))
        with pytest.raises(BadSettings, match="xx: File name too long"):
            controller(**(given | {name: 300 * "x"}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"listen": "unix:/run/kv"}, "--listen unix:/run/kv cannot be used with --tls-cert: give tcp:PORT"),
        ({"listen": "tls:10.0.0.1:7001", "insecure": True}, "--listen tls:10.0.0.1:7001 cannot be used with"),
        ({"web": "tls:10.0.0.1:9100", "insecure": True}, "--web tls:10.0.0.1:9100 cannot be used with --tls-cert"),
        ({"listen": "unix:/run/kv", "peer": ["1=unix:/run/kv"]}, "--listen unix:/run/kv cannot be used"),
        ({"peer": PEERS}, "--peer: bad endpoint 'tcp:127.0.0.1:7001': credentials need TLS, so write tls:HOST:PORT"),
        ({"peer": [*TLS_PEERS[:2], "3=unix:/run/kv"]}, "--peer: bad endpoint 'unix:/run/kv': credentials need TLS"),
        (
            {"kind": "group", "gid": 1, "controller": ["tls:h:1,tcp:h:2"]},
            "--controller: bad endpoint 'tcp:h:2': credentials need TLS",
        ),
        ({"kind": "node", "listen": "unix:/run/kv"}, "--listen unix:/run/kv cannot be used"),
        ({"kind": "node", "advertise": "tcp:h:1"}, "--advertise: bad endpoint 'tcp:h:1': credentials need TLS"),
    ],
)
def test_with_tls_all_endpoints_must_use_it(tmp_path: Path, changes: dict[str, Any], line: str) -> None:
    """Otherwise it would start, and neither reach others nor be reached."""
    given: dict[str, Any] = {"data": "d", "listen": LOOPBACK}
    for name in ("tls-ca", "tls-cert", "tls-key"):
        (tmp_path / name).touch()
        given[name] = str(tmp_path / name)
    kind = changes.get("kind", "controller")
    if kind != "node":
        given |= {"node": "1", "peer": TLS_PEERS}
    with pytest.raises(BadSettings, match=re.escape(line)) as caught:
        settings_from(kind, given | {name: value for name, value in changes.items() if name != "kind"}, {})
    assert "\n" not in str(caught.value)
    open_one = {name: value for name, value in given.items() if not name.startswith("tls")} | changes
    open_one.pop("kind", None)
    settings_from(kind, open_one | ({"controller": ["tcp:h:1"]} if kind == "group" else {}), {})


def test_a_web_server_beyond_loopback_needs_an_option() -> None:
    """Nothing is encrypted or authenticated, so it needs --insecure."""
    assert controller().web is None
    assert controller(web="tcp:9100:interface=127.0.0.1").web == "tcp:9100:interface=127.0.0.1"
    with pytest.raises(BadSettings, match="--web tcp:9100 can be reached"):
        controller(web="tcp:9100")
    assert controller(web="tcp:9100", insecure=True).web == "tcp:9100"


def test_with_tls_the_web_server_may_listen_beyond_loopback(tmp_path: Path) -> None:
    files = {name: tmp_path / name for name in ("tls-ca", "tls-cert", "tls-key")}
    for file in files.values():
        file.write_text("")
    peers = ["1=tls:127.0.0.1:7001"]
    given = {name: str(file) for name, file in files.items()}
    assert controller(web="tcp:9100", peer=peers, **given).web == "tcp:9100"


def test_clients_of_etcd_beyond_loopback_need_an_option() -> None:
    assert (controller().etcd, controller().etcd_space) == (None, "default")
    with pytest.raises(BadSettings, match="--etcd tcp:2379 can be reached"):
        controller(etcd="tcp:2379")
    assert controller(etcd="tcp:2379", insecure=True).etcd == "tcp:2379"


def test_clients_of_redis_beyond_loopback_need_an_option() -> None:
    assert controller().redis is None
    with pytest.raises(BadSettings, match="--redis tcp:6379 can be reached"):
        controller(redis="tcp:6379")
    assert controller(redis="tcp:6379", insecure=True).redis == "tcp:6379"


def test_a_controller_with_tls_has_no_clients_of_etcd(tmp_path: Path) -> None:
    """It may not read keys (listeners/access/roles)."""
    files = {name: tmp_path / name for name in ("tls-ca", "tls-cert", "tls-key")}
    for file in files.values():
        file.write_text("")
    given = {name: str(file) for name, file in files.items()}
    with pytest.raises(BadSettings, match="give the option to members of groups"):
        controller(etcd="tcp:2379", peer=["1=tls:127.0.0.1:7001"], **given)
    with pytest.raises(BadSettings, match="--redis tcp:6379: with authentication, controllers may not"):
        controller(redis="tcp:6379", peer=["1=tls:127.0.0.1:7001"], **given)


def test_everything_can_come_from_a_file() -> None:
    """Keys are the option names; repeatable options are arrays."""
    config = {
        "gid": 7,
        "node": 2,
        "data": "d",
        "listen": "tcp:7001",
        "peer": PEERS,
        "controller": ["tcp:127.0.0.1:1"],
        "log-bytes-max": -1,
        "insecure": True,
        "consensus": "raft",
    }
    settings = settings_from("group", {}, config)
    assert (settings.gid, settings.node, settings.log_bytes_max, settings.insecure) == (7, 2, -1, True)
    assert len(settings.peers) == 3


def test_the_command_line_takes_precedence() -> None:
    config = {"node": 2, "shards": 4, "peer": ["2=tcp:127.0.0.1:9"]}
    settings = controller(config, node="1")
    assert (settings.node, settings.shards, len(settings.peers)) == (1, 4, 3)


@pytest.mark.parametrize(
    "config",
    [
        {"sharks": 3},
        {"gid": 1},
        {"config": "other.toml"},
        {"shards": True},
        {"shards": 1.5},
        {"shards": [4]},
        {"insecure": "yes"},
        {"peer": "1=tcp:127.0.0.1:7001", "node": 1},
        {"peer": [1], "node": 1},
        {"data": 3},
    ],
)
def test_unknown_keys_and_wrong_types_in_a_file_are_refused(config: dict[str, Any]) -> None:
    given = {"node": "1", "data": "d", "listen": LOOPBACK, "peer": PEERS}
    with pytest.raises(BadSettings):
        settings_from("controller", {name: value for name, value in given.items() if name not in config}, config)


@pytest.mark.parametrize("kind", ["controller", "group", "node"])
def test_every_option_has_an_attribute(kind: Kind) -> None:
    names = [option.name for option in options_of(kind)]
    assert len(names) == len(set(names))
    assert {option.attribute for option in options_of(kind)} <= Settings.__dataclass_fields__.keys()
    assert all(option.help.endswith(".") for option in options_of(kind))
